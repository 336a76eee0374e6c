"""Byte streams whose beginning can be examined before they are read."""

from __future__ import annotations

import io
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any, BinaryIO, cast

BLOCK_BYTES = 2**20


class _Blocks(io.RawIOBase):
    """A stream of the blocks of bytes that an iterable yields."""

    def __init__(self, blocks: Iterable[bytes]) -> None:
        self._blocks = iter(blocks)
        self._left = memoryview(b"")

    def readable(self) -> bool:
        """Return True."""
        return True

    def readinto(self, buffer: Any) -> int:
        """Fill the buffer from the present block; return the number of bytes, 0 at the end."""
        while not self._left:
            block = next(self._blocks, None)
            if block is None:
                return 0
            self._left = memoryview(block)
        target = memoryview(buffer).cast("B")
        count = min(len(target), len(self._left))
        target[:count] = self._left[:count]
        self._left = self._left[count:]
        return count


def stream_of(blocks: Iterable[bytes]) -> BinaryIO:
    """Return a stream of the blocks, for one reader."""
    return cast(BinaryIO, io.BufferedReader(_Blocks(blocks), BLOCK_BYTES))


def blocks_of(stream: BinaryIO) -> Iterator[bytes]:
    """Yield the rest of a stream in blocks."""
    while block := stream.read(BLOCK_BYTES):
        yield block


@contextmanager
def seekable(stream: BinaryIO) -> Iterator[BinaryIO]:
    """Yield a stream at its beginning, for formats whose index is at the end. One that cannot seek is copied."""
    if stream.seekable():
        stream.seek(0)
        yield stream
        return
    with tempfile.TemporaryFile() as file:
        shutil.copyfileobj(stream, file)
        file.seek(0)
        yield file


def split_beginning(stream: BinaryIO, size: int) -> tuple[bytes, BinaryIO]:
    """Return the first `size` bytes, or fewer if there are no more, and a stream that still has them."""
    if type(stream) is io.BytesIO:  # a small file; a corpus may have millions
        beginning = stream.read(size)
        stream.seek(-len(beginning), io.SEEK_CUR)
        return beginning, stream
    beginning = b""
    while len(beginning) < size and (block := stream.read(size - len(beginning))):
        beginning += block
    return beginning, stream_of(chain([beginning], blocks_of(stream)))
