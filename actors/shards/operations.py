"""Operations of a participant's shards: how ranks share the input, and how their answers become one.

An operation is an effect of the step protocol, and its answer is the event that the protocol awaits. `Shard` carries it
out.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from actors.steps.core import effects, events

Operation = effects.ShardOperation


@dataclass(frozen=True)
class SnapshotFailed:
    """The state could not be written to this machine's disk, or what is there cannot be used."""

    reason: str


Outcome = events.ShardAnswer | SnapshotFailed | None
"""None: the operation succeeded and needs no answer, or another rank answers."""


@dataclass(frozen=True)
class StateWritten:
    """The state is in a file that other replicas will fetch, once this participant's main process has opened it."""

    commit: int
    path: str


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


def split(operation: Operation, lengths: Sequence[int]) -> list[Operation]:
    """Return the operation for each rank, with its part of the average where there is one.

    lengths: elements that each rank holds of the flat gradient, which is the ranks' parts in order.
    """
    if isinstance(operation, effects.ApplyUpdate):
        if len(operation.average) != sum(lengths):  # the sums of a calibration, which are divided in the same way
            lengths = [-(-len(operation.average) // len(lengths))] * len(lengths)
        parts = np.split(operation.average, np.cumsum(lengths)[:-1])
        return [dataclasses.replace(operation, average=part) for part in parts]
    return [operation] * len(lengths)


def combine(answers: Sequence[Answer]) -> Answer:
    """Return one answer for all ranks: the first failure, the whole gradient, or what the first rank answers."""
    given = [answer for answer in answers if answer is not None]
    first = next((answer for answer in given if isinstance(answer, FAILURES)), given[0] if given else None)
    if isinstance(first, events.GradientExported) and len(given) > 1:
        parts = [answer.values for answer in given if isinstance(answer, type(first))]
        return dataclasses.replace(first, values=np.concatenate(parts))
    return first
