"""Faults that the product once had. Planted again, they show that the world can find their kind."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import cast
from unittest.mock import patch

from checkpoint.sealing.format.charter import Charter, Seat
from checkpoint.storage.store import Store
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log import ordering, rules
from orchestrator.club.log.head import Head, later_head
from orchestrator.club.log.state import ClubState, signed_notice


def _only_after_an_own_state(
    store: Store, paths: Sequence[str], known: ClubState | None, authorities: Sequence[str]
) -> Head | None:
    return None if known is None else later_head(store, paths, known, authorities)


def _only_loses_the_seat(charter: Charter, gone: Sequence[Seat]) -> Charter:
    return replace(charter, seats=tuple(one for one in charter.seats if one not in gone))


def _signed_by_the_present_host(text: str, charters: Sequence[Charter]) -> Notice:
    return Notice.parse(text.encode(), charters[-1].authority.encode())


Function = Callable[..., object]
FAULTS: dict[str, tuple[str | tuple[object, Function], Function]] = {
    # A member that was away cannot fetch the decisions, or the changes of view, that it has missed.
    "lost-decisions": ("actors.club.decision_archive.DecisionArchive.decided", lambda *given: None),
    "lost-views": ("actors.sealing.sealed_store.post_views", lambda *given: None),
    # Checkpoints without a manifest are never deleted.
    "unfinished-checkpoints": ("actors.participant.checkpoints.remove_abandoned", lambda *given: []),
    # A checkpoint that could not be read is never tried again.
    "remembered-failure": (
        "actors.steps.recovery.local_snapshots.LocalSnapshots._may_fetch",
        lambda self, checkpoint: not self._context.saved.unusable_checkpoints,
    ),
    # The inner steps of a member that has slept are held against it when a restarted leader begins the round again.
    "sleeper": (
        "actors.steps.checks.records.Records._most_inner_steps",
        lambda self: len(self._context.plan.losses) + 2,
    ),
    # A host whose backup is from before the founding gathers people for another training, and never catches up.
    "early-copy": ((ordering, later_head), _only_after_an_own_state),
    # A manifest alone lets keepers delete the checkpoints before it, also if its data are lost.
    "restored-copies": (
        "actors.participant.storage.kept_folder.KeptFolder.replaced",
        lambda self, spared: set(self.good()[1:]),
    ),
    # A checkpoint of which nobody has a good copy is never given up for an older one.
    "last-copy": ("actors.participant.keeping_driver.KeepingDriver.is_given_up", lambda *given: False),
    # A change counts once one member has its approvals, so members who do not meet can complete rival ones.
    "rival-changes": ("checkpoint.sealing.format.charter.Charter.quorum", cast(Function, property(lambda charter: 1))),
    # Nothing records a removal, so the machine is a founder of the next run.
    "forgotten-removal": ((rules, rules._without), _only_loses_the_seat),
    # A successor cannot go on from the last run that the former host has signed.
    "former-host": ((rules, signed_notice), _signed_by_the_present_host),
}
"""For each fault's name, the function that is replaced, by its path or with its owner, and its replacement."""


def planted(name: str) -> AbstractContextManager[object]:
    """Give all participants of this process one of `FAULTS` while the block lasts."""
    target, replacement = FAULTS[name]
    if isinstance(target, str):
        return patch(target, replacement)
    owner, function = target
    return patch.object(owner, function.__name__, replacement)
