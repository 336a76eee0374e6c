"""What the manifest and the indexes of a sealed checkpoint say about its keys. `checkpoint.sealing` uses them.

A *sealed* checkpoint is encrypted, with one key for each layer that a writer saves. Each key is split into *shares*,
one for each *trustee*, and `threshold` shares rebuild it. The core only parses and stores these records.
"""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass
from functools import cached_property
from typing import Any

from blake3 import blake3

from checkpoint.format.hashing import DIGEST_BYTES, digest
from checkpoint.format.holdings import MAX_LAYERS
from checkpoint.format.names import NAME_CHARACTERS
from checkpoint.format.strict_json import Fields, JsonObject, MalformedError, encode

SEALED_VERSION = 3
"""The format version of the manifest and the indexes. Plain checkpoints have version 2."""
MAX_TRUSTEES = 32
TAG_BYTES = 16
"""Each encrypted block is this much longer than its values."""
SEALED_SHARE_BYTES = 64
KEY_NAME = re.compile(rf"[{NAME_CHARACTERS}-]{{1,32}}")
PUBLIC_KEY = re.compile(rf"({KEY_NAME.pattern})\.tk1([a-z2-7]{{109}})")
"""A name, and the keys with a checksum in base 32: `ada.tk1<109 characters>`."""
OWNER = "owner"
"""Name of the user's own key, by which trustees know the runs of this user."""
SEALED_FILE = re.compile(r"-[0-9a-f]{8}-[0-9]{5}\.distcp$")
"""How the name of a sealed data file ends: the attempt and the file's number, as in `-3fa9c2d1-00000.distcp`."""
_PLACE = re.compile(
    r"(?:model|optimizer\.\w+)\.(?:(?:layers|before|after)\.(?P<block>\d+)|(?P<first>embed(?:ding)?)|norm|head)(?:\..*)?"
)
"""Finds a tensor's layer in its name: `model.embedding.weight`, `optimizer.exp_avg.layers.3.ffn.up.weight`."""
_CODEC_END = re.compile(r"(?:model|optimizer\.\w+)\.boundaries\.(?P<block>\d+)\.(?P<side>sender|receiver)\..*")
"""A custom codec's parameter at the boundary after a block: `model.boundaries.3.sender.weight`."""


@dataclass(frozen=True)
class SealTerms:
    """The terms that say for whom a checkpoint is sealed.

    Each key share is bound to all these terms, so a manifest cannot lie about them. In `layer_shares` and `max_share`,
    a share is not a piece of a key, but a fraction of the model.
    """

    owner: str
    """Public key of the run's owner."""
    training: str
    """The same for all runs that resume one another."""
    run: str
    trustees: tuple[str, ...]
    """The trustees' public keys."""
    threshold: int
    """Trustees that are needed."""
    layer_shares: tuple[float, ...]
    """The fractions of the model's parameters, by layer."""
    max_share: float
    """The largest share of the model that one key or group may have."""

    @cached_property
    def digest(self) -> str:
        """The hash of the terms, by which an index names them."""
        return digest(encode(self.to_json()))

    @property
    def needed(self) -> str:
        """Who can open the checkpoint, for messages."""
        names = ", ".join(map(key_name, self.trustees))
        return f"the trustee {names}" if len(self.trustees) == 1 else f"{self.threshold} of the trustees {names}"

    def layer_of(self, tensor: str) -> int:
        """Return the layer whose key encrypts a tensor: 0 for the embedding, then the blocks, then norm and head.

        Moments and adapters belong to their parameter's layer, and a codec's tables and parameters to the block at
        their side of the boundary. Raises ValueError for any other name.
        """
        if end := _CODEC_END.fullmatch(tensor):
            return int(end["block"]) + (2 if end["side"] == "receiver" else 1)
        if (place := _PLACE.fullmatch(tensor)) is None:
            raise ValueError(f"tensor {tensor!r} belongs to no layer, so it cannot be sealed.")
        if place["block"]:
            return int(place["block"]) + 1
        return 0 if place["first"] else len(self.layer_shares) - 1

    def to_json(self) -> JsonObject:
        """Return the terms as a JSON object."""
        shares = {"layer_shares": list(map(float, self.layer_shares)), "max_share": float(self.max_share)}
        return asdict(self) | shares | {"trustees": list(self.trustees)}

    @classmethod
    def from_json(cls, value: Any, where: str = "the seal") -> SealTerms:
        """Parse the object of `to_json`. Raises MalformedError."""
        fields = Fields(value, where)
        trustees = fields.items(
            "trustees", MAX_TRUSTEES, lambda trustee, at: Fields({"": trustee}, at).name("", PUBLIC_KEY)
        )
        terms = cls(
            fields.name("owner", PUBLIC_KEY),
            fields.text("training", 256),
            fields.text("run", 256),
            trustees,
            fields.integer("threshold", 1, len(trustees)),
            fields.items("layer_shares", MAX_LAYERS, _share),
            _share(fields.take("max_share"), where),
        )
        fields.done()
        return terms


@dataclass(frozen=True)
class SealedKey:
    """The key with which one writer has encrypted what it has written of one layer."""

    layer: int
    commitment: str
    """A hash of the key."""
    shares: tuple[str, ...]
    """One for each trustee, encrypted to it; hexadecimal."""
    share_hashes: tuple[str, ...]
    """The hashes of the shares themselves, by which a wrong one is told from the others."""

    def to_json(self) -> JsonObject:
        """Return the key as a JSON object."""
        return asdict(self) | {"shares": list(self.shares), "share_hashes": list(self.share_hashes)}

    @classmethod
    def from_json(cls, value: Any, where: str) -> SealedKey:
        """Parse the object of `to_json`. Raises MalformedError."""

        def hexadecimal(name: str, size: int) -> tuple[str, ...]:
            return fields.items(name, MAX_TRUSTEES, lambda item, at: Fields({name: item}, at).digest(name, 2 * size))

        fields = Fields(value, where)
        key = cls(
            fields.integer("layer", 0, MAX_LAYERS),
            fields.digest("commitment", 2 * DIGEST_BYTES),
            hexadecimal("shares", SEALED_SHARE_BYTES),
            hexadecimal("share_hashes", DIGEST_BYTES),
        )
        fields.done()
        return key


def key_name(public_key: str) -> str:
    """Return the name in a public key."""
    return public_key.partition(".")[0]


def _share(value: Any, where: str) -> float:
    if type(value) is not float or not 0 <= value <= 1:
        raise MalformedError(f"{where} has a share that is not from 0 to 1")
    return value


def commitment(key: bytes) -> str:
    """Return the hash by which an index names a key."""
    return blake3(key, derive_key_context="tessera 3 key commitment").hexdigest()
