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

Operation = effects.ShardOperation | effects.LinkOperation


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
TRANSFERS = (
    events.LinkOpened,
    events.TensorFetched,
    events.GradientAveraged,
    events.AverageBorrowed,
    events.StateNotLoaded,
)
"""Answers that have a `TransferFailure` if a direct link has failed."""
UPDATES = (effects.InnerStep, effects.ExportGradient, effects.ApplyUpdate)
"""Operations that may step an optimizer. The export of a round takes its last inner step."""
WRITES = (effects.ExportState, effects.SaveSnapshot, effects.SavePart, effects.FinalizeStage)
"""Operations that end with a write to a disk or store. `Shard.finish` does that beside later operations."""


def combine(answers: Sequence[Answer]) -> Answer:
    """Return one answer for all ranks: the first failure, the norm of all parts, or what the first rank answers.

    Each rank has a part of the gradient or of the rows, so sums of squares, checksums, byte counts and a spot check's
    projections are added up. Any other answer is the same on all ranks, or comes from only one.
    """
    answered = [answer for answer in answers if answer is not None]
    if failed := [answer for answer in answered if isinstance(answer, TRANSFERS) and answer.failure is not None]:
        # Prefer a failure that names a peer: the other ranks' failures only follow from it.
        return max(failed, key=lambda answer: bool(answer.failure and answer.failure.peer))
    first = next((answer for answer in answered if isinstance(answer, FAILURES)), answered[0] if answered else None)
    if isinstance(first, events.GradientExported) and isinstance(first.values, KeptGradient):
        exports = [answer for answer in answered if isinstance(answer, events.GradientExported)]
        squares = sum(export.values.sum_of_squares for export in exports if isinstance(export.values, KeptGradient))
        has_room = all(export.has_room for export in exports)
        return dataclasses.replace(first, values=KeptGradient(first.values.number, squares), has_room=has_room)
    if isinstance(first, events.GradientAveraged):
        parts = [answer for answer in answered if isinstance(answer, events.GradientAveraged)]
        squares = sum(part.sum_of_squares for part in parts)
        checksum = sum(part.checksum for part in parts) % 2**64
        return events.GradientAveraged(first.number, squares, checksum, sum(part.nbytes for part in parts))
    if isinstance(first, events.TensorFetched):
        nbytes = sum(answer.nbytes for answer in answered if isinstance(answer, events.TensorFetched))
        return dataclasses.replace(first, nbytes=nbytes)
    if isinstance(first, events.GradientExported):
        squares = sum(answer.squares for answer in answered if isinstance(answer, events.GradientExported))
        return dataclasses.replace(first, squares=squares)
    if isinstance(first, events.Recomputed):
        shares = [answer for answer in answered if isinstance(answer, events.Recomputed)]
        return events.Recomputed(
            first.number, sum(share.claimed for share in shares), sum(share.own for share in shares)
        )
    return first
