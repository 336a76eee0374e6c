"""Operations of a participant's shards: how ranks share the input, and how their answers become one.

An operation is an effect of the step protocol, and its answer is the event that the protocol awaits. `Shard` carries it
out.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

from actors.shards.storage.state_saver import StateWritten
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import KeptGradient

Operation = effects.ShardOperation


@dataclass(frozen=True)
class SnapshotFailed:
    """The state could not be written to this machine's disk, or what is there cannot be used."""

    reason: str


Outcome = events.ShardAnswer | SnapshotFailed | None
"""The outcome of an operation. None: the operation succeeded and needs no answer, or another rank answers."""


Answer = Outcome | StateWritten

FAILURES = (
    events.SaveFailed,
    events.CheckpointUnusable,
    events.StateNotExported,
    events.StateNotLoaded,
    SnapshotFailed,
)
WRITES = (effects.ExportState, effects.SaveSnapshot, effects.SavePart, effects.FinalizeStage)
"""Operations that end with a write to a disk or store. `Shard.finish` does that beside later operations."""


def combine(answers: Sequence[Answer]) -> Answer:
    """Return one answer for all ranks: the first failure, the norm of all parts, or what the first rank answers."""
    given = [answer for answer in answers if answer is not None]
    first = next((answer for answer in given if isinstance(answer, FAILURES)), given[0] if given else None)
    if isinstance(first, events.GradientExported) and isinstance(first.values, KeptGradient):
        parts = [answer.values for answer in given if isinstance(answer, events.GradientExported)]
        squares = sum(part.sum_of_squares for part in parts if isinstance(part, KeptGradient))
        return dataclasses.replace(first, values=KeptGradient(first.values.number, squares))
    if isinstance(first, events.GradientExported):
        squares = sum(answer.squares for answer in given if isinstance(answer, events.GradientExported))
        return dataclasses.replace(first, squares=squares)
    if isinstance(first, events.Recomputed):
        shares = [answer for answer in given if isinstance(answer, events.Recomputed)]
        return events.Recomputed(first.number, sum(one.claimed for one in shares), sum(one.own for one in shares))
    return first
