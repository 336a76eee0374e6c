"""Sealing without the system's randomness, so that a seed replays.

Decisions name the hashes of sealed checkpoints, and the work that is checked is drawn from the decisions.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

EPHEMERAL_KEY = bytes(32)


class _RepeatableSuite:
    """Stands in for HPKE, which cannot be seeded. It refuses another key or context, but keeps nothing secret."""

    def encrypt(self, data: bytes, key: X25519PublicKey, context: bytes) -> bytes:
        return EPHEMERAL_KEY + AESSIV(key.public_bytes_raw()).encrypt(data, [context])

    def decrypt(self, data: bytes, key: X25519PrivateKey, context: bytes) -> bytes:
        return AESSIV(key.public_key().public_bytes_raw()).decrypt(data[len(EPHEMERAL_KEY) :], [context])


@contextmanager
def repeatable_sealing(seed: int) -> Iterator[None]:
    """Split keys and encrypt key shares as a function of the seed while the block lasts."""
    with (
        patch("checkpoint.sealing.format.keys.SUITE", _RepeatableSuite()),
        patch("Crypto.Protocol.SecretSharing.rng", random.Random(f"key shares {seed}").randbytes),
    ):
        yield
