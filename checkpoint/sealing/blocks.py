"""Encrypts data files with AES-GCM, block by block, so that a reader decrypts only the blocks that it needs.

A block's nonce is the number of its file and its own. No nonce is used twice, as a key belongs to one attempt to write
one part.
"""

from __future__ import annotations

import struct
from typing import BinaryIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from checkpoint.encryption import SealedBlocks
from checkpoint.format.errors import DamagedError
from checkpoint.format.seal import TAG_BYTES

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
        self._out = out
        self._cipher = AESGCM(key)
        self._file = file
        self._size = block_bytes
        self._begun = bytearray()
        self._blocks = 0
        self.position = 0
        """Bytes that were added."""

    def add(self, data: memoryview) -> None:
        """Append bytes."""
        self.position += len(data)
        while data:
            room = self._size - len(self._begun)
            piece = data[:room]
            data = data[room:]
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


class BlockDecryptor(SealedBlocks):
    """Decrypts neighbouring blocks of one file, straight to where their values are needed.

    Args:
        data: whole encrypted blocks.
        key: of the layer.
        file: its number in the part.
        first: number of the first block in the file.
        block_bytes: values in a block.
        path: of the file, for messages.
    """

    def __init__(self, data: bytes, key: bytes, file: int, first: int, block_bytes: int, path: str) -> None:
        self._data = memoryview(data)
        self._cipher = AESGCM(key)
        self._size = block_bytes
        self._file = file
        self._first = first
        self._path = path
        self._divided = (-1, memoryview(b""))
        """The last block of which only a piece was needed, and its values. The next tensor begins in it."""

    def read_into(self, start: int, out: memoryview) -> int:
        """Put the values from byte `start` on into `out`; return how many there were. Raises DamagedError."""
        done = 0
        stored = self._size + TAG_BYTES
        while done < len(out):
            number, skipped = divmod(start + done, self._size)
            block = self._data[number * stored : (number + 1) * stored]
            length = len(block) - TAG_BYTES
            if (count := min(length - skipped, len(out) - done)) <= 0:
                break
            if count == length:
                self._decrypt(number, block, out[done : done + count])
            else:
                if self._divided[0] != number:
                    self._decrypt(number, block, values := memoryview(bytearray(length)))
                    self._divided = number, values
                out[done : done + count] = self._divided[1][skipped : skipped + count]
            done += count
        return done

    def _decrypt(self, number: int, block: memoryview, out: memoryview) -> None:
        try:
            self._cipher.decrypt_into(NONCE.pack(self._file, self._first + number), block, None, out)
        except InvalidTag:
            raise DamagedError(self._path, "was not encrypted with the key that its index names") from None
