"""Decompresses files, and refuses those that grow without bound."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, BinaryIO

from orchestrator.data.corpus.streams import blocks_of, stream_of
from orchestrator.data.errors import DataError

MAX_RATIO = 200
"""Text shrinks 3 to 10 times and logs up to 100 times, but one repeated character 1,000 times and more."""
FREE_BYTES = 128 * 2**20
"""The bytes by which a file may exceed `MAX_RATIO`."""
MAX_LAYERS = 3
_COUNTED_BLOCK = 2**12


def check_growth(path: str, packed: int, size: int) -> None:
    """Raise DataError if a file of an archive, which states both sizes, is above the limit."""
    if size > MAX_RATIO * packed + FREE_BYTES:
        raise _grows_too_much(path)


def _grows_too_much(path: str, kind: type[DataError] = DataError) -> DataError:
    return kind(
        f"{path} unpacks to more than {FREE_BYTES >> 20} MiB and {MAX_RATIO} times its size, which is the limit; if it "
        "really is your corpus, decompress it first."
    )


class Unpacking:
    """All layers of compression of one file."""

    def __init__(self, path: str, kind: type[DataError] = DataError) -> None:
        """`kind` is raised for a fault of the file's content, unlike one of the disk or the network."""
        self._path = path
        self._kind = kind
        self._has_source_failed = False
        self._layers = 0
        self._packed = 0
        """Bytes of the file itself that were read."""

    def unpacked(self, stream: BinaryIO, unpack: Callable[[BinaryIO], Any]) -> BinaryIO:
        """Return the content of the next layer. Raises what `unpack` raises; reading raises DataError at the limit."""
        self._layers += 1
        if self._layers > MAX_LAYERS:
            raise self._kind(f"{self._path} is compressed more than {MAX_LAYERS} times over; decompress it.")
        return stream_of(self._bounded(unpack(stream_of(self._counted(stream)) if self._layers == 1 else stream)))

    def _counted(self, stream: BinaryIO) -> Iterator[bytes]:
        try:
            while block := stream.read(_COUNTED_BLOCK):
                self._packed += len(block)
                yield block
        except Exception:
            self._has_source_failed = True
            raise

    def _whole(self, stream: BinaryIO) -> Iterator[bytes]:
        try:
            yield from blocks_of(stream)
        except (DataError, MemoryError):
            raise
        except Exception as error:  # each decompressor has its own errors, and some use OSError
            if self._has_source_failed:
                raise
            why = "it is cut short" if isinstance(error, EOFError) else f"{type(error).__name__}: {error}"
            raise self._kind(f"{self._path} cannot be read ({why}); check its download and the file itself.") from error

    def _bounded(self, stream: BinaryIO) -> Iterator[bytes]:
        """Hold blocks back while the ratio is too high, so that the refusal does not wait until they are parsed."""
        held: list[bytes] = []
        held_bytes = size = 0
        for block in self._whole(stream):
            held.append(block)
            held_bytes = held_bytes + len(block)
            size = size + len(block)
            if held_bytes > FREE_BYTES:
                raise _grows_too_much(self._path, self._kind)
            if size <= MAX_RATIO * self._packed:
                yield from held
                held = []
                held_bytes = 0
        yield from held
