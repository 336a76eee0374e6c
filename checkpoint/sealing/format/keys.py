"""The key of a person, as a trustee or as an owner: X25519 to receive with HPKE (RFC 9180), and Ed25519 to sign."""

from __future__ import annotations

import base64
import secrets
from dataclasses import dataclass, field
from functools import cached_property, lru_cache

from blake3 import blake3
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from checkpoint.format.seal import PUBLIC_KEY

SUITE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_128_GCM)
SECRET_BYTES = 64


@dataclass(frozen=True)
class PublicKey:
    """Written as `alice.tk1...`. Keys are equal whatever their names: anybody can choose one."""

    name: str = field(compare=False)
    raw: bytes

    def __str__(self) -> str:
        return self._text

    @cached_property
    def _text(self) -> str:
        checksum = blake3(self.name.encode() + self.raw).digest(4)
        return f"{self.name}.tk1{base64.b32encode(self.raw + checksum).decode().rstrip('=').lower()}"

    @classmethod
    @lru_cache(maxsize=1024)
    def parse(cls, text: str) -> PublicKey:
        """Read a key. Raises ValueError, whose message is the end of a sentence about it."""
        found = PUBLIC_KEY.fullmatch(text)
        key = cls(found[1], base64.b32decode(f"{found[2]}===".upper())[:-4]) if found else None
        if key is None or str(key) != text:
            raise ValueError("is no public key, or characters are missing or changed")
        return key

    @property
    def fingerprint(self) -> str:
        """The short hash by which people compare keys."""
        return blake3(self.raw).hexdigest(10)

    def encrypt(self, data: bytes, context: bytes) -> bytes:
        """Return what only this key's holder can read, and only with the same context."""
        return SUITE.encrypt(data, X25519PublicKey.from_public_bytes(self.raw[:32]), context)

    def has_signed(self, body: bytes, signature: bytes) -> bool:
        """Whether this key's holder has signed `body`."""
        try:
            Ed25519PublicKey.from_public_bytes(self.raw[32:]).verify(signature, body)
        except InvalidSignature, ValueError:
            return False
        return True


@dataclass(frozen=True)
class PrivateKey:
    """A person's private key. If no secret is given, a new one is drawn."""

    name: str
    secret: bytes = field(default_factory=lambda: secrets.token_bytes(SECRET_BYTES), repr=False)

    @cached_property
    def _receiving(self) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(self.secret[:32])

    @cached_property
    def _signing(self) -> Ed25519PrivateKey:
        return Ed25519PrivateKey.from_private_bytes(self.secret[32:])

    @cached_property
    def public(self) -> PublicKey:
        """What others get."""
        halves = self._receiving.public_key().public_bytes_raw(), self._signing.public_key().public_bytes_raw()
        return PublicKey(self.name, b"".join(halves))

    def decrypt(self, data: bytes, context: bytes) -> bytes | None:
        """Return what `PublicKey.encrypt` was given; None if it was for another key or context, or was changed."""
        try:
            return SUITE.decrypt(data, self._receiving, context)
        except InvalidTag, ValueError:
            return None

    def sign(self, body: bytes) -> bytes:
        """Return a signature of 64 bytes."""
        return self._signing.sign(body)


def check_public_key(text: str) -> None:
    """Raise the ValueError of `PublicKey.parse` for a text that is no key."""
    PublicKey.parse(text)
