"""Encrypts a stream in large records, so that its thread seldom needs the GIL.

Python's `ssl` returns at most one TLS record of 16 KB from a call, and takes the GIL back after each. So a stream uses
TLS only for its handshake and its two hellos. It then continues with the record protection of TLS 1.3 (RFC 8446,
sections 5.3 and 7.2), in records of up to 2 MiB:

    record    AES-256-GCM of the bytes | tag of 16 bytes

- Each side draws a secret for each connection, sends it in its hello, and is the only one that encrypts with it.
- The nonce is the number of the record, which is not sent. So a record that is changed, repeated, left out or moved,
  or that comes from another connection or direction, fails its tag.
- No length is sent, because the receiver knows it from the records before. The end of the connection is always an
  error here, so nobody can cut a stream short unnoticed.
- HKDF derives a new key after `RECORDS_PER_KEY` records.
"""

from __future__ import annotations

import secrets
import socket
import ssl
from collections.abc import Iterator

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from actors.transport.wire.errors import WireError

MAX_RECORD_BYTES = 2 << 20
SECRET_BYTES = 32
TAG_BYTES = 16
RECORDS_PER_KEY = 1 << 15
"""That is at most 64 GiB, a sixth of what RFC 8446 allows for one key of AES-GCM."""
_NONCE_BYTES = 12
_BUFFER_BYTES = MAX_RECORD_BYTES + 1024
"""Room for a full record and a short one before it."""


def new_secret() -> bytes:
    """Return the secret for what one side sends over one connection."""
    return secrets.token_bytes(SECRET_BYTES)


def _ciphers(secret: bytes) -> Iterator[tuple[AESGCM, bytes]]:
    """Yield the cipher and the nonce for each record of one direction."""
    while True:
        cipher = AESGCM(HKDFExpand(SHA256(), SECRET_BYTES, b"tessera stream key").derive(secret))
        iv = int.from_bytes(HKDFExpand(SHA256(), _NONCE_BYTES, b"tessera stream iv").derive(secret))
        secret = HKDFExpand(SHA256(), SECRET_BYTES, b"tessera stream update").derive(secret)
        for number in range(RECORDS_PER_KEY):
            yield cipher, (iv ^ number).to_bytes(_NONCE_BYTES)


class RecordSocket:
    """A connection that carries records. One thread uses it, once the socket is blocking, and stops after an error.

    Args:
        sock: a connected socket. The caller closes it.
        own_secret: from `new_secret`, and used for no other connection.
        peer_secret: from the peer's hello.
    """

    def __init__(self, sock: socket.socket, own_secret: bytes, peer_secret: bytes) -> None:
        self.sock = sock
        self._sending = _ciphers(own_secret)
        self._receiving = _ciphers(peer_secret)
        self._ciphertext = np.empty(_BUFFER_BYTES, np.uint8).data

    @classmethod
    def after_hellos(cls, tls: ssl.SSLSocket, own_secret: bytes, peer_secret: bytes) -> RecordSocket:
        """Take over the socket of a TLS connection. OpenSSL has read nothing beyond the hello. Raises WireError."""
        if len(peer_secret) != SECRET_BYTES or peer_secret == own_secret:
            raise WireError("bad-secret", f"a stream's hello needs a secret of its own, of {SECRET_BYTES} bytes")
        return cls(socket.socket(fileno=tls.detach()), own_secret, peer_secret)

    def send(self, *records: bytes | memoryview) -> None:
        """Send records in one write. Together they may be a few bytes longer than one. Raises OSError."""
        end = 0
        for record in records:
            start = end
            end += len(record) + TAG_BYTES
            cipher, nonce = next(self._sending)
            cipher.encrypt_into(nonce, record, None, self._ciphertext[start:end])
        self.sock.sendall(self._ciphertext[:end])

    def receive_into(self, target: memoryview) -> None:
        """Read the next record, which has the length of `target`. Raises OSError; `target` is then of no use."""
        record = self._ciphertext[: len(target) + TAG_BYTES]
        missing = len(record)
        while missing:
            count = self.sock.recv_into(record[-missing:], missing, socket.MSG_WAITALL)
            if not count:
                raise ConnectionResetError("the stream has ended")
            missing -= count
        cipher, nonce = next(self._receiving)
        try:
            cipher.decrypt_into(nonce, record, None, target)
        except InvalidTag:  # anybody on the path can cause this, so it is no fault of the peer
            raise ConnectionResetError("the bytes of the stream were changed on their way") from None

    def receive(self, nbytes: int) -> bytearray:
        """Return the next record, which has this length. Raises OSError."""
        record = bytearray(nbytes)
        self.receive_into(memoryview(record))
        return record
