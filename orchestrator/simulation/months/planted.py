"""Faults that the product once had. Planted again, they show that the world can find their kind."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from unittest.mock import patch

FAULTS: dict[str, tuple[str, Callable[..., object]]] = {
    # A member that was away cannot fetch the decisions, or the changes of view, that it has missed.
    "lost-decisions": ("actors.participant.decision_archive.DecisionArchive.decided", lambda *given: None),
    "lost-views": ("actors.participant.sealed_store.post_views", lambda *given: None),
    # Checkpoints without a manifest are never deleted.
    "unfinished-checkpoints": ("actors.participant.checkpoints.remove_abandoned", lambda *given: []),
    # A checkpoint that could not be read is never tried again.
    "remembered-failure": (
        "actors.steps.durability.local_snapshots.LocalSnapshots._may_fetch",
        lambda self, checkpoint: not self._context.saved.unusable_checkpoints,
    ),
    # The inner steps of a member that has slept are held against it when a restarted leader begins the round again.
    "sleeper": (
        "actors.steps.checks.records.Records._most_inner_steps",
        lambda self: len(self._context.plan.losses) + 2,
    ),
}
"""For each fault's name, the function that is replaced and its replacement."""


def planted(name: str) -> AbstractContextManager[object]:
    """Give all participants of this process one of `FAULTS` while the block lasts."""
    return patch(*FAULTS[name])
