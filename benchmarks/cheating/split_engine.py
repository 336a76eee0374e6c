"""Engines with tensor parallelism for a world in one process: their ranks are in two other processes."""

from __future__ import annotations

import multiprocessing
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from actors.steps.shared.arrays import rank_ranges
from sharding.engine.engine import StageEngine
from sharding.engine.interface import Engine
from sharding.engine.spec import EngineSpec

RANKS = 2


def _serve(rank: int, rendezvous: str, connection: Connection, parents: list[Connection]) -> None:
    for inherited in parents:  # else this process would not end with its parent
        inherited.close()
    engines: dict[int, StageEngine] = {}
    stack = ExitStack()
    while True:
        try:
            number, name, arguments, named = connection.recv()
        except EOFError:
            return
        result = None
        if name == "build":
            spec = arguments[0]
            local = replace(spec.local, tensor_parallel=RANKS)
            engines[number] = StageEngine(replace(spec, local=local, rank=rank, rendezvous=rendezvous))
            engines[number].checks.measures = True
        elif name == "enter":
            stack.enter_context(engines[number].checks.using_weights())
        elif name == "exit":
            stack.close()
        else:
            parts = (engines[number].checks, engines[number], engines[number].calibration)
            found = next(getattr(part, name) for part in parts if hasattr(part, name))
            result = found(*arguments, **named) if callable(found) else found
        connection.send(result)


class Ranks:
    """The two processes. Make them before this one has an engine, as they are forks."""

    def __init__(self) -> None:
        self._folder = tempfile.TemporaryDirectory()
        self._connections: list[Connection] = []
        fork = multiprocessing.get_context("fork")
        self._processes = []
        for rank in range(RANKS):
            ours, theirs = fork.Pipe()
            process = fork.Process(
                target=_serve,
                args=(rank, f"{self._folder.name}/ranks", theirs, [*self._connections, ours]),
                daemon=True,
            )
            process.start()
            theirs.close()
            self._connections.append(ours)
            self._processes.append(process)
        self.engines = 0

    def call(self, number: int, name: str, arguments: list[tuple[Any, ...]], **named: Any) -> list[Any]:
        """Call a method of an engine at all ranks, each with its arguments."""
        for connection, own in zip(self._connections, arguments, strict=True):
            connection.send((number, name, own, named))
        return [connection.recv() for connection in self._connections]

    def close(self) -> None:
        """End the processes."""
        for process in self._processes:
            process.kill()
            process.join()
        self._folder.cleanup()


class SplitEngine(Engine):
    """Looks like an engine of one rank, in runs without joins and snapshots."""

    def __init__(self, ranks: Ranks, spec: EngineSpec) -> None:
        self._ranks = ranks
        self._number = ranks.engines
        ranks.engines += 1
        self._first("build", spec)

    def _all(self, name: str, *arguments: Any, **named: Any) -> list[Any]:
        return self._ranks.call(self._number, name, [arguments] * RANKS, **named)

    def _first(self, name: str, *arguments: Any, **named: Any) -> Any:
        return self._all(name, *arguments, **named)[0]

    def __getattr__(self, name: str) -> Any:
        is_value = name in ("counted", "parameters_count", "received_size", "received_turn")
        return self._first(name) if is_value else partial(self._first, name)

    @property
    def gradient_length(self) -> int:
        """The number of elements of the flat gradient."""
        return len(self.export_gradient())

    def export_gradient(self, out: Any = None) -> Any:
        """Put the ranks' parts together."""
        return np.concatenate(self._all("export_gradient"))

    def export_round(self, step: int, length: int, out: Any = None) -> Any:
        """The same."""
        return np.concatenate(self._all("export_round", step, length))

    def apply(self, average: Any, *rest: Any) -> None:
        """Give each rank its part."""
        self._divide("apply", average, rest)

    def apply_round(self, average: Any, *rest: Any) -> None:
        """The same."""
        self._divide("apply_round", average, rest)

    def _divide(self, name: str, average: Any, rest: tuple[Any, ...]) -> None:
        parts = [average[part.start : part.stop] for part in rank_ranges(len(average), RANKS)]
        self._ranks.call(self._number, name, [(part, *rest) for part in parts])

    @contextmanager
    def using_weights(self) -> Iterator[None]:
        """Compute with the weights of the last commit meanwhile."""
        self._all("enter")
        yield
        self._all("exit")
