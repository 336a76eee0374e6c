"""Tells the checkpoints of a store that its runs have written from those that a guest may have forged.

Guests of a *sealed* (encrypted) run can write to its store, so valid hashes do not prove that a checkpoint is real. A
*doubt* is a reason to suspect one. Choosing the newest checkpoint passes over those in doubt. An extension checks the
proofs.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import cached_property
from typing import Protocol

from checkpoint import mailbox
from checkpoint.catalog import CatalogEntry, CheckpointState, newest_good
from checkpoint.format.errors import DamagedError, NoCheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from sharding.extensions import Hook

SEALED_STORE = "A store with sealed checkpoints"
Doubt = Callable[[Manifest], DamagedError | None]
"""Returns why a checkpoint may be a forgery, so that it is used only if a user names it. Raises StoreError."""


class SealedRuns(Protocol):
    """What the proofs in a store say about its sealed runs. Both methods raise StoreError."""

    def has_run(self, run_id: str, owner: str) -> bool:
        """Whether the store has a run of this id that the person with this public key owns."""

    def doubt(self, manifest: Manifest, user: Callable[[], str]) -> DamagedError | None:
        """Return why a checkpoint may be a forgery. `user` returns the user's public key, empty without one."""


_STORED_RUNS: Hook[Callable[[Store], SealedRuns]] = Hook("orchestrator", "stored_runs", "StoredRuns")
_OWN_PUBLIC_KEY: Hook[Callable[[], str]] = Hook("orchestrator", "key_folder", "own_public_key")


def sealed_runs(store: Store) -> SealedRuns:
    """Return the sealed runs of a store. Each of their files is read once."""
    return _STORED_RUNS.require(SEALED_STORE)(store)


def own_public_key() -> str:
    """Return the public key by which trustees know the user's runs; empty if there is none yet."""
    return _OWN_PUBLIC_KEY.require(SEALED_STORE)()


class Doubts:
    """A `Doubt` for the checkpoints of one store. `user` returns the user's public key, needed only if sealed."""

    def __init__(self, store: Store, user: Callable[[], str]) -> None:
        self._store = store
        self._user = user

    def __call__(self, manifest: Manifest) -> DamagedError | None:
        # A plain checkpoint is only in doubt if sealed runs use the same store, as their guests could have written it.
        if manifest.seal is None and mailbox.TRUST not in self._store.folders():
            return None
        return self._runs.doubt(manifest, self._user)

    @cached_property
    def _runs(self) -> SealedRuns:
        return sealed_runs(self._store)


def newest_undoubted(
    store: Store, doubt_about: Doubt, skip: Collection[CheckpointId], option: str
) -> tuple[Manifest, list[CatalogEntry]]:
    """Return the newest good checkpoint without a doubt, in the form of `newest_good`.

    `option` is the command's option by which the user names a commit.
    """
    doubted: dict[CheckpointId, CatalogEntry] = {}
    while True:
        try:
            manifest, unusable = newest_good(store, skip=lambda id: id in skip or id in doubted)
        except NoCheckpointError:
            if not doubted:
                raise
            first = doubted[max(doubted)]
            raise NoCheckpointError(f"{first.problems[0]} {option}{first.id.commit} takes it anyway.") from None
        if (doubt := doubt_about(manifest)) is None:
            return manifest, [*doubted.values(), *unusable]
        doubted[manifest.id] = CatalogEntry(manifest.id, CheckpointState.DAMAGED, manifest, (str(doubt),))
