"""Real signatures from seeded keys. Trustees and `tessera export` check them, and know nothing of worlds."""

from __future__ import annotations

import random

from nacl.signing import SigningKey

from actors.transport.security.identity import is_signed
from orchestrator.simulation.membership.stub_crypto import StubCrypto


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
        return self._key.sign(body).signature

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Return whether a peer has signed it."""
        return is_signed(peer_id, body, signature)
