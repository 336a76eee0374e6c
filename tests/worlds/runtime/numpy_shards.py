"""Simulated shards with the small NumPy model, whose values the invariants check."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from actors.interface.spec import ParticipantSpec
from actors.shards.operations import Answer, Operation
from actors.steps.shared import events
from orchestrator.testing.shards import SimulatedShards
from tests.worlds.runtime.numpy_engine import NumpyEngine


class NumpyShardGroup(SimulatedShards):
    """Shows its engine to the invariants. `SimulatedShards` explains the other arguments.

    Args:
        holds: called with the engine whenever its parameters have changed.
        exports: called with the engine whenever it has exported.
        engine: makes another engine than the NumPy model's.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        on_lost: Callable[[str], None],
        rng: random.Random,
        compute_s: float,
        holds: Callable[[NumpyEngine], None] = lambda engine: None,
        exports: Callable[[NumpyEngine], None] = lambda engine: None,
        engine: Callable[[ParticipantSpec, int], Any] | None = None,
        on_error: Callable[[BaseException], None] = lambda error: None,
    ) -> None:
        super().__init__(spec, on_lost, rng, compute_s, engine or NumpyEngine, on_error)
        self._holds = holds
        self._exports = exports

    def _execute(self, operation: Operation) -> Answer:
        answer = super()._execute(operation)
        if isinstance(answer, events.Applied | events.StateLoaded | events.StateRestored):
            self._holds(self.engine)
        elif isinstance(answer, events.GradientExported):
            self._exports(self.engine)
        return answer
