"""Gives a sealed checkpoint the trustees of a later charter, without anybody opening the model.

Whoever may hold some layers may know their keys, so it can split them again: a *dealing*. The commitments in the
indexes prove that they are the same keys, and data and manifest stay as they are. It then gets the shares back from
the new trustees, and signs that they give the keys. The new terms count once every layer has such a signature.

    <checkpoint>/proof-dealing-<name>
    <checkpoint>/proof-opened-<name>
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from checkpoint import mailbox
from checkpoint.format.hashing import digest
from checkpoint.format.holdings import MAX_LAYERS
from checkpoint.format.seal import SealedKey, SealTerms
from checkpoint.sealing.format.charter import Charter, branches, chain_rank
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.sealing.migrations.charters import stored_charters
from checkpoint.sealing.shares import KeySet, StoredKey, sealed_key
from checkpoint.storage.store import Store

DEALING = "proof-dealing-"
OPENED = "proof-opened-"


def has_trustees_of(terms: SealTerms, charter: Charter) -> bool:
    """Whether a checkpoint with these terms is sealed for the trustees of a charter. Raises ValueError."""
    return (set(map(PublicKey.parse, terms.trustees)), terms.threshold) == (charter.trustee_keys, charter.threshold)


def terms_under(terms: SealTerms, charter: Charter) -> SealTerms:
    """Return the terms with the trustees of a charter."""
    return replace(terms, trustees=charter.trustees, threshold=charter.threshold)


def chains_from(store: Store, terms: SealTerms) -> list[tuple[Charter, ...]]:
    """Return the chains that begin with the trustees of these terms, the best first. Raises StoreError."""
    stored = stored_charters(store, terms.training)
    chains: list[tuple[Charter, ...]] = []
    for first in sorted(stored, key=lambda one: one.number):
        is_covered = any(chain[-1].digest == first.digest for chain in chains)
        with contextlib.suppress(ValueError):  # any member may have put it there
            if not is_covered and first.owner == terms.owner and has_trustees_of(terms, first):
                chains += branches([first], stored)
    return sorted(chains, key=chain_rank, reverse=True)


def charters_after(store: Store, terms: SealTerms) -> tuple[Charter, ...]:
    """Return the charters that the trustees of these terms, and their successors, have signed. Raises StoreError."""
    return next(iter(chains_from(store, terms)), ())[1:]


@dataclass(frozen=True)
class Dealing:
    """The keys of some layers, split among the trustees of a charter."""

    charter: str
    """The charter's hash."""
    dealer: str
    """The peer id of that member."""
    keys: tuple[SealedKey, ...]

    @staticmethod
    def of(sealed: KeySet, keys: Sequence[bytes], charter: Charter, dealer: str) -> Dealing:
        """Split the `keys`, which are those of `sealed` in its order."""
        terms = terms_under(sealed.terms, charter)
        pairs = zip(sealed.keys, keys, strict=True)
        split = (sealed_key(terms, sealed.id, one.writer, one.sealed.layer, key) for one, key in pairs)
        return Dealing(charter.digest, dealer, tuple(split))

    def to_bytes(self) -> bytes:
        """Return the file's content."""
        keys = [one.to_json() for one in self.keys]
        return mailbox.document("dealing", {"charter": self.charter, "dealer": self.dealer, "keys": keys})

    @cached_property
    def digest(self) -> str:
        """Stands for it in requests and signatures."""
        return digest(self.to_bytes())

    def applied(self, sealed: KeySet, charter: Charter) -> KeySet:
        """Return the keys of a checkpoint that this dealing covers, with the dealing's shares."""
        count = len(charter.trustees)
        own = {
            (one.layer, one.commitment): one for one in self.keys if len(one.shares) == len(one.share_hashes) == count
        }
        places = ((one, (one.sealed.layer, one.sealed.commitment)) for one in sealed.keys)
        keys = tuple(replace(one, sealed=own[place]) for one, place in places if place in own)
        return KeySet(sealed.id, terms_under(sealed.terms, charter), keys)


def post_dealing(store: Store, sealed: KeySet, dealing: Dealing) -> None:
    """Put a dealing beside its checkpoint. Raises StoreError."""
    mailbox.post(store, sealed.id.folder, [(DEALING, dealing.to_bytes())])


def stored_dealings(store: Store, sealed: KeySet) -> Iterator[Dealing]:
    """Yield all dealings of a checkpoint, whether or not they were opened. Raises StoreError."""
    for data in mailbox.contents(store, sealed.id.folder, DEALING):
        with contextlib.suppress(ValueError):
            yield _parsed(data)


@lru_cache(maxsize=128)
def _parsed(data: bytes) -> Dealing:
    """Parse a dealing. The result is cached, because a dealing remembers its hash."""
    fields = mailbox.open_document("dealing", data)
    keys = fields.items("keys", MAX_LAYERS, SealedKey.from_json)
    return Dealing(fields.text("charter", 64), fields.text("dealer", 64), keys)


def _opened_text(dealing: str) -> bytes:
    return f"tessera/opened/1\n{dealing}".encode()


def post_opened(store: Store, sealed: KeySet, dealing: Dealing, sign: Callable[[bytes], bytes]) -> None:
    """Sign, with the dealer's key, that the new trustees' shares have given the keys. Raises StoreError."""
    fields = {"dealing": dealing.digest, "signature": sign(_opened_text(dealing.digest)).hex()}
    mailbox.post(store, sealed.id.folder, [(OPENED, mailbox.document("opened", {**fields}))])


def opened_keys(store: Store, sealed: KeySet, charter: Charter) -> KeySet:
    """Return the keys of a checkpoint that a charter's trustees are shown to open. Raises StoreError."""
    dealings = {one.digest: one for one in stored_dealings(store, sealed) if one.charter == charter.digest}
    found: dict[str, StoredKey] = {}
    for data in mailbox.contents(store, sealed.id.folder, OPENED) if dealings else ():
        with contextlib.suppress(ValueError, KeyError, InvalidSignature):
            fields = mailbox.open_document("opened", data)
            dealing = dealings[fields.text("dealing", 128)]
            dealer = Ed25519PublicKey.from_public_bytes(bytes.fromhex(dealing.dealer))
            dealer.verify(mailbox.binary(fields, "signature"), _opened_text(dealing.digest))
            seat = charter.seat(dealing.dealer)
            for key in dealing.applied(sealed, charter).of_layers(seat.layers if seat else ()).keys:
                found.setdefault(key.sealed.commitment, key)
    keys = tuple(found[one.sealed.commitment] for one in sealed.keys if one.sealed.commitment in found)
    return KeySet(sealed.id, terms_under(sealed.terms, charter), keys)


def present_keys(store: Store, sealed: KeySet) -> KeySet:
    """Return the keys of a checkpoint under the newest terms that count. Raises StoreError.

    A complete dealing goes on counting also if its charter has a rival, as one that was stored without a log may.
    """
    if mailbox.listed(store, sealed.id.folder, OPENED):
        dealt = {one.charter for one in stored_dealings(store, sealed)}
        for chain in chains_from(store, sealed.terms):
            found = opened_keys(store, sealed, chain[-1]) if chain[1:] and chain[-1].digest in dealt else None
            if found is not None and len(found.keys) == len(sealed.keys):
                return found
    return sealed
