"""Splits the key of a layer among trustees with Shamir's scheme, and puts it together again.

Too few or wrong shares would give a wrong key silently, so the index has a hash of the key and of each share.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from blake3 import blake3
from Crypto.Protocol.SecretSharing import Shamir

from checkpoint.format.errors import DamagedError, SealedError
from checkpoint.format.names import CheckpointId
from checkpoint.format.seal import SealedKey, SealTerms, commitment, key_name
from checkpoint.format.strict_json import encode
from checkpoint.sealing.format.keys import PrivateKey, PublicKey

KEY_BYTES = 16
Shares = tuple[bytes, ...]
"""One trustee's, for each of the keys of a `KeySet` in order."""


def new_key(terms: SealTerms, id: CheckpointId, writer: str, layer: int) -> tuple[bytes, SealedKey]:
    """Return a fresh key for a layer, and what the index gets of it."""
    key = secrets.token_bytes(KEY_BYTES)
    return key, sealed_key(terms, id, writer, layer, key)


def sealed_key(terms: SealTerms, id: CheckpointId, writer: str, layer: int, key: bytes) -> SealedKey:
    """Split a layer's key among the trustees of these terms."""
    shares = [share for _, share in Shamir.split(terms.threshold, len(terms.trustees), key)]
    context = _context(terms, id, writer, layer, commitment(key))
    sealed = (PublicKey.parse(to).encrypt(share, context) for to, share in zip(terms.trustees, shares, strict=True))
    return SealedKey(layer, commitment(key), tuple(one.hex() for one in sealed), tuple(map(_hash, shares)))


def _context(terms: SealTerms, id: CheckpointId, writer: str, layer: int, key: str) -> bytes:
    """A share that is copied to another layer, checkpoint or run does not decrypt."""
    place = {"timeline": id.timeline, "commit": id.commit, "writer": writer, "layer": layer}
    return b"tessera/share/1\n" + encode(place | {"terms": terms.digest, "key": key})


def _hash(share: bytes) -> str:
    return blake3(share, derive_key_context="tessera 3 share commitment").hexdigest()


@dataclass(frozen=True)
class StoredKey:
    """A key in an index."""

    sealed: SealedKey
    writer: str
    index: str
    """The path of the index, for messages."""


@dataclass(frozen=True)
class KeySet:
    """The keys of some layers of a sealed checkpoint, as the store has them."""

    id: CheckpointId
    terms: SealTerms
    keys: tuple[StoredKey, ...]

    def of_layers(self, layers: Iterable[int]) -> KeySet:
        """Return a set with only the keys of these layers."""
        wanted = set(layers)
        return KeySet(self.id, self.terms, tuple(key for key in self.keys if key.sealed.layer in wanted))

    def number_of(self, trustee: PublicKey) -> int:
        """Return a trustee's place in the terms. Raises SealedError for a key that is none of them."""
        for number, text in enumerate(self.terms.trustees):
            if PublicKey.parse(text) == trustee:
                return number
        raise SealedError(
            f"the key {trustee.name} ({trustee.fingerprint}) is no trustee's: checkpoint {self.id.folder} needs "
            f"{self.terms.needed}."
        )

    def shares_of(self, trustee: PrivateKey) -> Shares:
        """Decrypt a trustee's shares. Raises SealedError, and DamagedError for one that belongs elsewhere."""
        number = self.number_of(trustee.public)
        shares = []
        for key in self.keys:
            context = _context(self.terms, self.id, key.writer, key.sealed.layer, key.sealed.commitment)
            share = trustee.decrypt(bytes.fromhex(key.sealed.shares[number]), context)
            if share is None or len(share) != KEY_BYTES or _hash(share) != key.sealed.share_hashes[number]:
                raise DamagedError(key.index, "has a key share that was not sealed for this run, checkpoint and layer")
            shares.append(share)
        return tuple(shares)

    def fits(self, number: int, shares: Shares) -> bool:
        """Whether these are the shares of the trustee with this number."""
        return list(map(_hash, shares)) == [key.sealed.share_hashes[number] for key in self.keys]

    def combine(self, shares: Mapping[int, Shares]) -> tuple[bytes, ...]:
        """Return the keys from the shares of trustees, by their numbers.

        Raises SealedError for too few right ones, and DamagedError if a writer has dealt shares of no key.
        """
        right = {number: given for number, given in sorted(shares.items()) if self.fits(number, given)}
        if len(right) < self.terms.threshold:
            wrong = ", ".join(key_name(self.terms.trustees[number]) for number in sorted(shares.keys() - right.keys()))
            raise SealedError(
                f"checkpoint {self.id.folder} needs {self.terms.needed}, but has the key shares of {len(right)}"
                + (f": those of {wrong} are not for this checkpoint." if wrong else ".")
            )
        used = list(right)[: self.terms.threshold]
        keys = []
        for place, key in enumerate(self.keys):
            keys.append(Shamir.combine([(number + 1, right[number][place]) for number in used]))
            if commitment(keys[-1]) != key.sealed.commitment:
                raise DamagedError(key.index, "has key shares that do not give its key")
        return tuple(keys)
