"""The activations and gradients of the exact model in a run that checks work: a few values that depend on the input,
the commit and the inner steps. So a twin that gets other inputs or has another commit disagrees."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, cast

import numpy as np

from actors.interface.fault_schedule import Lie
from actors.lies.cheats import Cheater
from actors.steps.shared.arrays import PROJECTIONS, Float32
from actors.steps.shared.effects import Recompute
from actors.steps.shared.events import Recomputed
from actors.steps.shared.shard_jobs import Job, JobKind, Payload, Tensors, TokensOf

PLACES = np.arange(16, dtype=np.float32)
DRIFT = 0.05
"""How much a result changes with each inner step."""


def tokens_of(tokens: TokensOf) -> Tensors:
    """Return what stands for the token ids of a microbatch."""
    return (np.cos(PLACES * np.float32(1 + 1.3 * tokens.step + 0.37 * tokens.index)),)


def _values(payload: Payload) -> Float32:
    values: Float32 = (tokens_of(payload) if isinstance(payload, TokensOf) else cast("Tensors", payload))[0]
    return values


class Passes:
    """Those of one participant's shards.

    Args:
        weights: returns their commit, and the inner steps since.
    """

    def __init__(self, weights: Callable[[], tuple[int, int]]) -> None:
        self._weights = weights
        self._inputs: dict[tuple[int, int], Float32] = {}
        self.cheater: Cheater | None = None
        self.distort: Callable[[Float32, bool], Float32] = lambda values, is_gradient: values

    def cheat(self, lie: str) -> None:
        """Do wrong work from now on."""
        self.cheater = Cheater(cast("Any", self), Lie(lie))

    def copy_weights(self) -> tuple[int, int]:
        """See `TwinEngine`."""
        return self._weights()

    @contextmanager
    def using_weights(self, weights: tuple[int, int] | None = None) -> Iterator[None]:
        """See `TwinEngine`."""
        own = self._weights
        other = weights or (self._weights()[0], 0)
        self._weights = lambda: other
        yield
        self._weights = own

    def _result(self, x: Float32, gradient: Float32 | None) -> Float32:
        commit, inner_steps = self._weights()
        phases = 3 * x + PLACES + np.float32(commit + DRIFT * min(inner_steps, 8))
        return self.distort(np.cos(phases if gradient is None else phases + 2 * gradient + 1), gradient is not None)

    def compute(self, job: Job) -> tuple[Tensors, float]:
        """Return the result of a training job, and the size of what it has got."""
        if job.kind is JobKind.WEIGHTS:
            return (), -1.0
        key = (job.step, job.index)
        received = _values(job.payload)
        with self.cheater.during_pass(has_stepped=self._weights()[1] > 0) if self.cheater else nullcontext():
            if job.kind is JobKind.FORWARD:
                self._inputs[key] = received
                result = self._result(received, None)
            elif job.kind is JobKind.LOSS:
                result = self._result(received, 0 * PLACES)
            else:
                result = self._result(self._inputs.pop(key), received)
        return (result,), math.hypot(*received.tolist()) / math.sqrt(len(received))

    def recompute(self, request: Recompute) -> Recomputed:
        """Answer with the values themselves, as they are fewer than the projections."""
        x = _values(request.given)
        (claimed, own) = np.zeros((2, 2, PROJECTIONS))
        with self.using_weights() if request.common else nullcontext():
            if request.sent:
                claimed[0, : len(x)], own[0, : len(x)] = request.sent[0], self._result(x, None)
            if request.returned:
                gradient = request.gradient[0] if request.gradient else 0 * PLACES
                claimed[1, : len(x)], own[1, : len(x)] = request.returned[0], self._result(x, gradient)
        own[~np.isfinite(claimed)] = np.nan
        return Recomputed(request.number, claimed, own)
