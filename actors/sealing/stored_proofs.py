"""Proven decisions in a sealed store. Trustees take no part in a run, and participants forget its early views.

The roster of an open run has every machine that has ever come. So its decisions are stored as heads, with the change of
the roster since the decision that began their view. A reader has that one, since it follows all views anyway.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import count

from actors.participant.packed_decisions import packed, unpacked
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.consensus.thin_decisions import thinned
from checkpoint import mailbox
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store


def as_stored(proven: ProvenDecision, changes: Iterable[ProvenDecision]) -> ProvenDecision:
    """Return the head of an open run's decision if one of these changes has begun its view, and else the decision."""
    decision = proven.decision
    if not decision.reserved or decision.travels_whole():
        return proven
    for change in changes:
        base = change.decision
        if base.view_number == proven.proof.view_number:
            return replace(proven, decision=thinned(decision, decision.roster.change_from(base.roster), details=False))
    return proven


@dataclass(frozen=True)
class StoredProof:
    """A decision that changes the view, or names a manifest.

    A stop leaves no decision after its checkpoint. So the member that writes a manifest also signs it, and adds the
    decision in which it is a member.
    """

    proven: ProvenDecision
    signer: str = ""
    signature: bytes = b""
    """The signature of `manifest_text`."""

    def to_bytes(self) -> bytes:
        """Return the file's content."""
        signed = {"signer": self.signer, "signature": self.signature.hex()}
        return mailbox.document("proof", signed | {"decision": packed(self.proven).hex()})

    @classmethod
    def parse(cls, data: bytes, *, allows_head: bool = False) -> StoredProof:
        """Read a file without checking signatures. Raises MalformedError."""
        fields = mailbox.open_document("proof", data)
        proven = unpacked(mailbox.binary(fields, "decision"), allows_head=allows_head)
        return cls(proven, fields.text("signer", 256), mailbox.binary(fields, "signature"))


def manifest_text(run: str, manifest: str) -> bytes:
    """Return what a member signs for the manifest with this hash."""
    return f"tessera/manifest/1\n{run}\n{manifest}".encode()


def view_prefix(number: int) -> str:
    """Return how the name of the decision that ends a view begins."""
    return f"view-{number:010d}-"


def post_views(
    store: Store, run: str, changes: Iterable[ProvenDecision], earlier: Iterable[ProvenDecision] = ()
) -> None:
    """Add changes of view to a store that lacks them. They may build on the `earlier` ones. Raises StoreError."""
    changes = tuple(changes)
    known = (*earlier, *changes)
    files = ((view_prefix(one.proof.view_number), StoredProof(as_stored(one, known)).to_bytes()) for one in changes)
    mailbox.post(store, mailbox.run_folder(run), files)


def last_before_gap(store: Store, run: str) -> list[CheckpointId]:
    """Return the newest checkpoint that can be proven, if the store lacks a change of view. Raises StoreError.

    No later one can be opened until a member supplies that change, so this one must not be deleted.
    """
    folder = mailbox.run_folder(run)
    length = len(view_prefix(0))
    stored = {path.rpartition("/")[2][:length] for path in mailbox.listed(store, folder, "view-")}
    gap = next(number for number in count() if view_prefix(number) not in stored)
    if gap == len(stored):
        return []
    good = (one.manifest for one in catalog(store) if one.manifest and one.state is CheckpointState.GOOD)
    return sorted(one.id for one in good if one.protocol.get("view") in range(gap + 1))[-1:]


def post_proof(store: Store, id: CheckpointId, proof: StoredProof) -> None:
    """Add the proof of a manifest to its checkpoint. Raises StoreError."""
    mailbox.post(store, id.folder, [(mailbox.PROOF, proof.to_bytes())])
