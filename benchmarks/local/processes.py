"""Starts the processes of local ranks, and asks them all to do something. Does not import torch."""

from __future__ import annotations

import multiprocessing
import os
import tempfile
import time
import traceback
import warnings
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, Self

from benchmarks.testbed.forks import forks_with

DEADLINE_S = 600.0
"""The longest wait for an answer."""
FAMILIES = ("llama", "gemma3", "qwen3_moe", "deepseek_v3")
PRELOADED = (
    *(f"transformers.models.{family}.modeling_{family}" for family in FAMILIES),
    *("deepspeed", "benchmarks.local.engine_rank", "sharding.generic.generic_stage", "sharding.inspection.inspection"),
)


class RankError(Exception):
    """A rank has raised an exception, has ended, or has not answered in time."""


class RankProcesses:
    """A process for each rank, which holds one object. A context manager, which ends them.

    On a CPU they are forks of a server that has imported the libraries, so a set of them starts within a second. CUDA
    does not survive a fork.

    Args:
        build: each process calls it with the `arguments`, its rank, and the path of a file store.
        arguments: are pickled.
        ranks: the number of processes.
        device: `cpu` or `cuda`.
    """

    def __init__(self, build: Callable[..., Any], arguments: Sequence[Any], ranks: int, device: str = "cpu") -> None:
        context: Any = multiprocessing.get_context("spawn")
        if device == "cpu":
            os.environ["DS_ACCELERATOR"] = "cpu"
            context = forks_with(PRELOADED)
        self._folder = tempfile.TemporaryDirectory(prefix="tessera-ranks-")
        rendezvous = str(Path(self._folder.name, "rendezvous"))
        self._connections: list[Connection[Any, Any]] = []
        self._processes = []
        for rank in range(ranks):
            ours, theirs = context.Pipe()
            process = context.Process(target=_serve, args=(theirs, build, (*arguments, rank, rendezvous)), daemon=True)
            process.start()
            theirs.close()
            self._connections.append(ours)
            self._processes.append(process)

    def call(self, method: str, *arguments: Any) -> list[Any]:
        """Call a method of all ranks' objects at the same time, and return the results. Raises RankError."""
        for connection in self._connections:
            connection.send((method, arguments))
        deadline = time.monotonic() + DEADLINE_S
        results: dict[int, Any] = {}
        while pending := [connection for rank, connection in enumerate(self._connections) if rank not in results]:
            if not (ready := wait(pending, deadline - time.monotonic())):
                raise RankError(f"only the ranks {sorted(results)} have answered within {DEADLINE_S:.0f} s")
            for rank, connection in enumerate(self._connections):
                if connection in ready:
                    results[rank] = _result(rank, connection)
        return [results[rank] for rank in sorted(results)]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.kill()
        for process, connection in zip(self._processes, self._connections, strict=True):
            process.join(DEADLINE_S)
            connection.close()
        self._folder.cleanup()


def _result(rank: int, connection: Connection[Any, Any]) -> Any:
    try:
        result = connection.recv()
    except (EOFError, ConnectionError) as error:
        raise RankError(f"rank {rank} has ended") from error
    if isinstance(result, RankError):
        raise RankError(f"rank {rank}: {result}")
    return result


def _serve(connection: Connection[Any, Any], build: Callable[..., Any], arguments: Sequence[Any]) -> None:
    """Answer calls until the caller ends. The object is built for the first of them, which reports a failure."""
    warnings.simplefilter("ignore", FutureWarning)  # torch's, about DeepSpeed's calls
    held = None
    while True:
        try:
            method, given = connection.recv()
        except EOFError:
            os._exit(0)  # threads of torch can abort the interpreter when it exits normally
        try:
            held = held or build(*arguments)
            connection.send(getattr(held, method)(*given))
        except Exception:  # the caller raises it
            connection.send(RankError(traceback.format_exc()))
