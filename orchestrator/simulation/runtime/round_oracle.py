"""The parameters of a run with local steps. They depend on the routes, so no training in one process knows them ahead.

The oracle sees how far each replica has moved when it exports. For each decided round it takes the outer step, in
float64, over just the replicas that the record names, each weighted by the microbatches that the record gives it.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.timeline import Returns, timeline_of
from orchestrator.simulation.runtime.numpy_engine import NumpyEngine
from orchestrator.simulation.runtime.numpy_model import Values, initial_values
from sharding.plan.partition import whole_stage
from sharding.plan.rounds import outer_rule


class RoundOracle:
    """Follows the decided rounds of one run.

    Args:
        spec: any participant of the run.
        broken: called with a sentence for each broken invariant.
    """

    def __init__(self, spec: ParticipantSpec, broken: Callable[[str], None]) -> None:
        self._spec, self._broken = spec, broken
        self._moved: dict[tuple[str, int, frozenset[int]], Values] = {}
        """(Participant, first step of the round, its microbatches) -> its weights at the start, less its own."""
        values = _exact(initial_values(spec.model, whole_stage(spec.model), spec.train.seed))
        self._commits = {(0, 0): (values, {name: np.zeros_like(value) for name, value in values.items()})}
        """(Timeline, commit) -> parameters and outer momentum of the whole model."""

    def parameters(self, rollbacks: Returns, commit: int) -> Values | None:
        """Return those of a commit; None if no round ends there."""
        return self._commits.get((timeline_of(rollbacks, commit), commit), (None,))[0]

    def resumed(self, engine: NumpyEngine) -> None:
        """The run begins with what these shards have loaded."""
        values, momenta = self._commits.setdefault((0, engine.commit), ({}, {}))
        values |= _exact(engine.values())
        momenta |= _exact(engine.outer_momenta)

    def exported(self, engine: NumpyEngine) -> None:
        """Shards have exported what they did in a round."""
        size = self._spec.train.num_microbatches
        counted = frozenset((step - engine.commit) * size + index for step, index in engine.counted)
        self._moved[engine.spec.name, engine.commit, counted] = _exact(engine.moved())

    def decided(self, record: CommitRecord, rollbacks: Returns) -> None:
        """Take the record of a whole round."""
        length = record.commit - record.step
        values, momenta = self._commits[timeline_of(rollbacks, record.step), record.step]
        average = {name: np.zeros_like(value) for name, value in values.items()}
        for name, indices in record.work.items():
            moved = self._moved.get((name, record.step, frozenset(indices)))
            if moved is None:
                self._broken(f"step {record.step}: {name} has not exported the microbatches of the record")
            for key, value in (moved or {}).items():
                average[key] += value * len(indices) / (length * self._spec.train.num_microbatches)
        rate, momentum = outer_rule(self._spec.averaging, length)
        momenta = {name: momentum * momenta[name] + average[name] for name in values}
        values = {name: values[name] - rate * (average[name] + momentum * momenta[name]) for name in values}
        self._commits[timeline_of(rollbacks, record.commit), record.commit] = values, momenta


def _exact(values: Values) -> Values:
    return {name: value.astype(np.float64) for name, value in values.items()}
