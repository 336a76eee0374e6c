"""Encrypts data files with AES-GCM, block by block, so that a reader decrypts only the blocks that it needs.

A block's nonce is the number of its file and its own. No nonce is used twice, as a key belongs to one attempt to write
one part.
"""

from __future__ import annotations

import struct
from typing import BinaryIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

NONCE = struct.Struct(">IQ")


class BlockEncryptor:
    """Encrypts consecutive bytes into one file. Only ciphertext gets into `out`.

    Args:
        out: an empty file.
        key: of the layer.
        file: its number in the part.
        block_bytes: values in a block.
    """

    def __init__(self, out: BinaryIO, key: bytes, file: int, block_bytes: int) -> None:
        self._out, self._cipher, self._file, self._size = out, AESGCM(key), file, block_bytes
        self._begun, self._blocks = bytearray(), 0
        self.position = 0
        """Bytes that were added."""

    def add(self, data: memoryview) -> None:
        """Append bytes."""
        self.position += len(data)
        while data:
            room = self._size - len(self._begun)
            piece, data = data[:room], data[room:]
            if len(piece) == self._size:
                self._encrypt(piece)
                continue
            self._begun += piece
            if len(self._begun) == self._size:
                self._encrypt(self._begun)
                self._begun.clear()

    def finish(self) -> None:
        """Write the last block, which may be shorter."""
        if self._begun or not self._blocks:
            self._encrypt(self._begun)

    def _encrypt(self, block: bytearray | memoryview) -> None:
        self._out.write(self._cipher.encrypt(NONCE.pack(self._file, self._blocks), block, None))
        self._blocks += 1


def decrypt_blocks(data: bytes, key: bytes, file: int, first: int, block_bytes: int) -> list[bytes] | None:
    """Return the values in each of these blocks; None if one was encrypted with another key or for another place.

    Args:
        data: whole encrypted blocks.
        key: of the layer.
        file: its number in the part.
        first: number of the first block in the file.
        block_bytes: of an encrypted block.
    """
    cipher, view = AESGCM(key), memoryview(data)
    try:
        return [
            cipher.decrypt(NONCE.pack(file, number), view[at : at + block_bytes], None)
            for number, at in enumerate(range(0, len(view), block_bytes), first)
        ]
    except InvalidTag:
        return None
