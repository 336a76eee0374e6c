"""Reads a file of the Hub in few large requests, without fetching a byte twice or one that nobody will read.

fsspec's files fetch a whole block after every seek, and keep only that block. But a task that reads one range of a file
(`corpus/parts.py`) first looks at the file's beginning, its end and the range's borders. So a reader announces with
`expect` which ranges it will read. Within those the file reads ahead, and elsewhere it fetches only a small *probe*.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterable
from typing import BinaryIO

from sharding.pretrained.hub_client import limit_timeouts

FIRST_BYTES = 2**22
"""The first request for a whole file is small, since a preview reads no more."""
PROBE_BYTES = 2**16
STRETCH = 1.25
"""The last request of a range may be this many times the read-ahead, which saves a request for a small rest."""
GAP_BYTES = 2**20
"""A shorter gap between two expected ranges is fetched with them, to save a request."""

_PASSING_STATUSES = (408, 429, 500, 502, 503, 504)
_RETRIES = 8
_LONGEST_WAIT_S = 310.0
"""The Hub counts requests in windows of five minutes."""


class RangedFile(io.BufferedIOBase):
    """A seekable remote file that caches up to two blocks. It reads ahead everywhere, until `expect` limits that.

    Args:
        fetch: returns exactly the bytes from a start to an end.
        size: of the file.
        blocksize: the bytes that a request reads ahead.
    """

    def __init__(self, fetch: Callable[[int, int], bytes], size: int, blocksize: int) -> None:
        self.size = size
        self.blocksize = blocksize
        self._fetch = fetch
        self._position = 0
        self._expected = [(0, FIRST_BYTES), (FIRST_BYTES, size)]
        self._ahead = blocksize
        self._kept: dict[int, bytes] = {}
        """Start -> bytes, the least recently read first. They do not overlap."""

    def expect(self, ranges: Iterable[tuple[int, int]], readers: int = 1) -> None:
        """Read ahead only within these ranges, which `readers` streams, such as Parquet's columns, share."""
        self._ahead = self.blocksize // max(1, readers)
        self._expected = []
        for start, end in sorted(ranges):
            if self._expected and start - self._expected[-1][1] < GAP_BYTES:
                first, last = self._expected.pop()
                self._expected.append((first, max(last, end)))
            else:
                self._expected.append((start, end))

    def read(self, size: int | None = -1) -> bytes:
        """Return this many bytes, and fewer only at the end of the file."""
        if self.closed:
            raise ValueError("read of a closed file")
        end = self.size if size is None or size < 0 else min(self.size, self._position + size)
        pieces = []
        while self._position < end:
            start, block = self._block_at(self._position, end)
            pieces.append(block[self._position - start : end - start])
            self._position += len(pieces[-1])
        return b"".join(pieces)

    read1 = read

    def _block_at(self, position: int, wanted_end: int) -> tuple[int, bytes]:
        """Return the start and the bytes of the block that has a position, after fetching it if it is not cached."""
        for start, block in self._kept.items():
            if start <= position < start + len(block):
                self._kept[start] = self._kept.pop(start)
                return start, block
        expected_end = next((end for start, end in self._expected if start <= position < end), position + PROBE_BYTES)
        if expected_end - position > STRETCH * self._ahead:
            expected_end = position + self._ahead
        end = max(wanted_end, expected_end)
        # Stop at the next cached block, and evict the least recently read ones to make room.
        end = min(end, self.size, *(start for start in self._kept if start > position))
        while self._kept and sum(map(len, self._kept.values())) + end - position > 2 * self.blocksize:
            large = (start for start, block in self._kept.items() if len(block) > PROBE_BYTES)  # a probe may lie ahead
            del self._kept[next(large, next(iter(self._kept)))]
        self._kept[position] = self._fetch(position, end)
        return position, self._kept[position]

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        """Move without a request."""
        position = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.size}[whence]
        if position < 0:
            raise OSError("seek before the beginning of a file")
        self._position = position
        return position

    def tell(self) -> int:
        """Return the position."""
        return self._position

    def readable(self) -> bool:
        """Return True."""
        return True

    def seekable(self) -> bool:
        """Return True."""
        return True

    def close(self) -> None:
        """Free the blocks."""
        self._kept.clear()
        super().close()


def expect(file: BinaryIO, ranges: Iterable[tuple[int, int | None]], readers: int = 1) -> None:
    """Tell a file which ranges will be read, if that saves it requests or bytes. An end of None is that of the file."""
    stream: object = file
    if isinstance(stream, RangedFile):
        stream.expect(((start, stream.size if end is None else end) for start, end in ranges), readers)


def fetch_range(url: str, token: str | bool | None, start: int, end: int) -> bytes:
    """Return the bytes from `start` to `end` of a file on the Hub. Raises OSError, or an error of its HTTP client.

    The Hub allows far fewer calls of its API than downloads, and its file system makes several for each file that a
    new process opens. So only the listing uses that file system, and workers download from the addresses that it gives.
    """
    from huggingface_hub import constants
    from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_backoff

    limit_timeouts()
    response = http_backoff(
        "GET",
        url,
        headers=build_hf_headers(token=token) | {"Range": f"bytes={start}-{end - 1}", "Accept-Encoding": "identity"},
        timeout=constants.HF_HUB_DOWNLOAD_TIMEOUT,
        max_retries=_RETRIES,
        max_wait_time=_LONGEST_WAIT_S,
        retry_on_status_codes=_PASSING_STATUSES,
    )
    hf_raise_for_status(response)
    content: bytes = response.content
    if response.status_code != 206:  # a mirror may ignore the range
        content = content[start:end]
    if len(content) != end - start:
        raise OSError(f"the Hub has sent {len(content):,} bytes for a range of {end - start:,}")
    return content
