"""Gives simulated participants real Ed25519 signatures, from keys that the world's seed determines.

The cheaper `StubCrypto` is not enough where trustees or `tessera export` check the signatures, since they know nothing
of simulations.
"""

from __future__ import annotations

import random
import re

from nacl.signing import SigningKey

from actors.transport.security.identity import is_signed
from orchestrator.testing.stub_crypto import StubCrypto

RUN_OF_A_DRAW = re.compile(rb"\Atessera/check/1\n.*\n.*\n(?=(secret|sketch|checked sums)\n)")
"""Participants draw what they check from signatures that they never send; see `DecisionProofs.sign_statement`. Those
include the hash of the config, which in a sealed run depends on the user's own keys. Here the seed alone decides."""


class SeededCrypto(StubCrypto):
    """A peer id is an Ed25519 public key, as in real runs. Certificates stay those of `StubCrypto`."""

    def __init__(self, secrets: dict[str, bytes], me: str) -> None:
        super().__init__(secrets, me)
        self._key = SigningKey(secrets[me])

    @staticmethod
    def new_identity(rng: random.Random) -> tuple[str, bytes]:
        """Return a public key in hex, and its private key."""
        secret = rng.randbytes(32)
        return bytes(SigningKey(secret).verify_key).hex(), secret

    def sign(self, body: bytes) -> bytes:
        """Return 64 bytes, the same for the same body."""
        return self._key.sign(RUN_OF_A_DRAW.sub(b"", body)).signature

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Return whether a peer has signed it."""
        return is_signed(peer_id, body, signature)
