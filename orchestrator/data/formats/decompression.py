"""Decompresses a file as the ending of its name says, and refuses one that grows without bound."""

from __future__ import annotations

import bz2
import gzip
import lzma
from collections.abc import Callable, Iterator
from compression import zstd
from typing import Any, BinaryIO

from orchestrator.data.errors import DataError
from orchestrator.data.formats.streams import blocks_of, stream_of

MAX_RATIO = 200
"""The most by which a file may grow. Text shrinks 3 to 10 times and logs up to 100 times, but one repeated character
1,000 times and more."""
FREE_BYTES = 128 * 2**20
"""The bytes by which a file may exceed `MAX_RATIO`."""
_COUNTED_BLOCK = 2**12


def _open_zstandard(stream: BinaryIO) -> Any:
    """Open a stream of zstd, also with the windows of `--long=31`, as Reddit's dumps have. fsspec stops at 128 MiB."""
    window = zstd.DecompressionParameter.window_log_max
    return zstd.ZstdFile(stream, options={window: window.bounds()[1]})


DECOMPRESSORS: dict[str, Callable[[BinaryIO], Any]] = {
    ".gz": gzip.open,
    ".bz2": bz2.open,
    ".xz": lzma.open,
    ".zst": _open_zstandard,
    ".zstd": _open_zstandard,
}


def decompressed(stream: BinaryIO, ending: str, path: str, kind: type[DataError] = DataError) -> BinaryIO:
    """Return the content of a file with one of the endings of `DECOMPRESSORS`.

    Reading raises `kind` if the file is damaged or above the limit. Errors of the disk or the network pass unchanged.
    """
    source = _Source(stream)
    blocks = _checked(DECOMPRESSORS[ending](stream_of(source)), source, path, kind)
    return stream_of(_bounded(blocks, source, path, kind))


def check_growth(path: str, packed: int, size: int) -> None:
    """Raise DataError if a file of an archive, which states both sizes, is above the limit."""
    if size > MAX_RATIO * packed + FREE_BYTES:
        raise _grows_too_much(path)


def _grows_too_much(path: str, kind: type[DataError] = DataError) -> DataError:
    return kind(
        f"{path} unpacks to more than {FREE_BYTES >> 20} MiB and {MAX_RATIO} times its size, which is the limit; if it "
        "really is your corpus, decompress it first."
    )


class _Source:
    """Yields the blocks of the compressed file, counts their bytes, and records whether reading them has failed."""

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self.bytes_read = 0
        self.has_failed = False

    def __iter__(self) -> Iterator[bytes]:
        try:
            while block := self._stream.read(_COUNTED_BLOCK):
                self.bytes_read += len(block)
                yield block
        except Exception:
            self.has_failed = True
            raise


def _checked(content: BinaryIO, source: _Source, path: str, kind: type[DataError]) -> Iterator[bytes]:
    """Yield the decompressed blocks, and turn the decompressor's errors into `kind`."""
    try:
        yield from blocks_of(content)
    except Exception as error:  # each decompressor has its own errors, and some use OSError
        # A damaged document is left out of the corpus, which a broken connection must not cause.
        if source.has_failed or isinstance(error, MemoryError):
            raise
        why = "it is cut short" if isinstance(error, EOFError) else f"{type(error).__name__}: {error}"
        raise kind(f"{path} cannot be read ({why}); check its name, its download and the file itself.") from error


def _bounded(blocks: Iterator[bytes], source: _Source, path: str, kind: type[DataError]) -> Iterator[bytes]:
    """Hold blocks back while the ratio is too high, so that the refusal does not wait until they are parsed."""
    held: list[bytes] = []
    held_bytes = 0
    total_bytes = 0
    for block in blocks:
        held.append(block)
        held_bytes += len(block)
        total_bytes += len(block)
        if held_bytes > FREE_BYTES:
            raise _grows_too_much(path, kind)
        if total_bytes <= MAX_RATIO * source.bytes_read:
            yield from held
            held = []
            held_bytes = 0
    yield from held
