"""What shows a relay that a machine is in the club of the host whose key the relay was given."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from actors.nat.tunnel.protocol import signed_text
from actors.transport.security.identity import Identity, is_signed
from checkpoint.storage.atomic_file import atomic_write

FILE = "relay.pass"
"""The file of the pass, in a participant's folder."""


def _issued_text(public: str) -> bytes:
    return b"tessera/tunnel/club/1\n" + public.encode()


@dataclass(frozen=True)
class RelayPass:
    """A key that all members share, signed by the club's first host. It outlasts that host, and opens nothing else."""

    issuer: str
    """The host's peer id, which is the `KEY` of `tessera relay`."""
    secret: str
    signature: str

    @staticmethod
    def of(identity: Identity) -> RelayPass:
        """Return the pass that a machine has stored, or else the one that it issues as a host."""
        with contextlib.suppress(OSError, ValueError):
            return RelayPass.parse((identity.folder / FILE).read_text())
        secret = blake3(identity.sign(b"tessera/tunnel/secret/1")).hexdigest()  # the same one each time
        public = _private_key(secret).public_key().public_bytes_raw().hex()
        return RelayPass(identity.peer_id, secret, identity.sign(_issued_text(public)).hex())

    @staticmethod
    def parse(text: str) -> RelayPass:
        """Read what `str` has written. Raises ValueError."""
        issuer, secret, signature = text.split()
        _private_key(secret)
        return RelayPass(issuer, secret, signature)

    def __str__(self) -> str:
        return f"{self.issuer} {self.secret} {self.signature}"

    def save(self, folder: Path) -> None:
        """Store it in a participant's folder. Raises OSError."""
        with atomic_write(folder / FILE) as file:
            file.write(str(self).encode())

    def proof(self, identity: Identity, challenge: str) -> str:
        """Return the line with which a machine answers a relay's challenge."""
        key = _private_key(self.secret)
        text = signed_text(f"{challenge} {identity.peer_id}")
        public = key.public_key().public_bytes_raw().hex()
        return f"{identity.peer_id} {identity.sign(text).hex()} {public} {key.sign(text).hex()} {self.signature}"


def proven_member(issuer: str, challenge: str, proof: str) -> str:
    """Return the peer id in a `RelayPass.proof`; an empty text unless it is valid."""
    with contextlib.suppress(ValueError):
        peer_id, own, public, shared, issued = proof.split()
        text = signed_text(f"{challenge} {peer_id}")
        signatures = (peer_id, text, own), (public, text, shared), (issuer, _issued_text(public), issued)
        if all(is_signed(key, signed, bytes.fromhex(signature)) for key, signed, signature in signatures):
            return peer_id
    return ""


def _private_key(secret: str) -> Ed25519PrivateKey:
    return Ed25519PrivateKey.from_private_bytes(bytes.fromhex(secret))
