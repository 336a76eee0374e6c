"""Signatures for simulated worlds: keyed hashes, which refuse forged statements at a tenth of the cost."""

from __future__ import annotations

import hashlib
import random

CREDENTIAL = 423
"""Bytes of a real certificate, so that the counted bytes are right."""


class StubCrypto:
    """Implements `statements.Crypto`. Each peer of a world has a secret and a certificate.

    Args:
        secrets: peer id -> secret, shared by the world.
        me: the peer that signs.
    """

    def __init__(self, secrets: dict[str, bytes], me: str) -> None:
        self._secrets = secrets
        self._me = me

    @staticmethod
    def new_identity(rng: random.Random) -> tuple[str, bytes]:
        """Return a peer id and its secret."""
        return rng.randbytes(32).hex(), rng.randbytes(16)

    @property
    def credential(self) -> bytes:
        """This peer's certificate."""
        return credential_of(self._me)

    def owner_signed(self, body: bytes, signature: bytes) -> bool:
        """Whether the run's owner signed it, whose peer id is empty here."""
        return "" in self._secrets and _tag(self._secrets[""], body) == signature

    def sign(self, body: bytes) -> bytes:
        """64 bytes."""
        return _tag(self._secrets[self._me], body)

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Whether a peer signed it."""
        secret = self._secrets.get(peer_id)
        return secret is not None and _tag(secret, body) == signature

    def certified(self, peer_id: str, credential: bytes) -> bool:
        """Whether it is the certificate of a peer."""
        return peer_id in self._secrets and credential == credential_of(peer_id)

    def certified_name(self, credential: bytes) -> str | None:
        """None: these certificates have no names."""
        return None

    def ticket(self, credential: bytes) -> str:
        """Empty: nobody comes with a ticket."""
        return ""

    def group(self, credential: bytes) -> str:
        """Empty: these certificates name no site."""
        return ""


def credential_of(peer_id: str) -> bytes:
    """The certificate of a peer, as long as a real one."""
    return (bytes.fromhex(peer_id) * (CREDENTIAL // 32 + 1))[:CREDENTIAL]


def _tag(secret: bytes, body: bytes) -> bytes:
    return hashlib.blake2b(body, key=secret, digest_size=64).digest()
