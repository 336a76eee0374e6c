"""Declares what a participant needs from the extension that *seals* checkpoints.

A sealed checkpoint is encrypted. Its keys are with *trustees*, who release them against the proofs of the run's
decisions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from actors.interface.serve_config import PublishedCheckpoint
from actors.steps.consensus.decision import NamedManifest
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.shared import effects
from checkpoint import mailbox
from checkpoint.encryption import SEALED
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from sharding.extensions import Hook


class SealedCheckpoints(Protocol):
    """Stores the proofs and fetches the keys of a sealed run. Only a participant of such a run has one."""

    def decided(self, proven: ProvenDecision) -> None:
        """Store the proof of a decision, if trustees need it and that is up to this participant."""

    def manifest_signer(self) -> Callable[[Store, Manifest], None]:
        """Return a function for a thread, which stores this member's signature of a manifest. It raises StoreError."""

    async def announce_signed(self, manifests: Iterable[NamedManifest]) -> None:
        """Announce the listed checkpoints whose writers were lost before the run heard of them. Raises StoreError."""

    def fetch(self, effect: effects.FetchCheckpoint, load: Callable[[effects.FetchCheckpoint], None]) -> None:
        """Get the keys of this stage, and give the effect with them to `load`; or answer it."""

    async def published_keys(
        self, published: PublishedCheckpoint, is_awaited: Callable[[], bool]
    ) -> tuple[bytes, ...] | None:
        """Get the files and the keys of this stage of a finished version; None if they have not come in time."""


SEALED_STORE: Hook[Callable[..., SealedCheckpoints]] = Hook("actors", "sealed_store", "SealedStore")
_LAST_BEFORE_GAP: Hook[Callable[[Store, str], list[CheckpointId]]] = Hook("actors", "stored_proofs", "last_before_gap")


def last_provable(store: Store, run: str) -> list[CheckpointId]:
    """Return the checkpoint that has to stay because trustees can open no later one yet, if any. Raises StoreError."""
    if not store.files(mailbox.run_folder(run)):  # a plain run has no proofs
        return []
    return _LAST_BEFORE_GAP.require(SEALED)(store, run)
