"""Finds the seats of a club of release 0.5.0 or 0.6.0, whose charters did not list every machine."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from checkpoint.config import CheckpointConfig
from checkpoint.sealing.admissions import Admissions
from checkpoint.sealing.format.charter import Charter
from checkpoint.storage.store import Store
from orchestrator.club.formats.charters import with_charter
from sharding.plan.layer_shares import LayerShares


def unlisted_founders(first: Charter, voters: Callable[[], Iterable[str]]) -> list[str]:
    """Return the names of all who have voted, if the first charter is of release 0.5.0 and so has no seats.

    The notices would not do, because a founder who was off is in no later one.
    """
    return [] if first.seats else list(voters())


def approved_machines(store: Store, charters: Sequence[Charter]) -> Admissions:
    """Return whom the charters admit, with the approvals that trustees have put into the store. Raises StoreError."""
    admissions = Admissions(with_charter(CheckpointConfig(), charters))
    admissions.read_approvals(store)
    return admissions


def within_share(layers: frozenset[int], held: frozenset[int], model: LayerShares) -> frozenset[int]:
    """Return a machine's layers, or only those that it has held: 0.6.0 added up the approvals of different trustees."""
    return layers if model.allows(layers) else layers & held
