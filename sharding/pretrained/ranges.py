"""Downloads byte ranges of a file on the Hub, and continues after any interruption. Does not import torch.

The ranges are written to their places in a sparse file. A journal beside it names the whole file's size and hash in
its first line, and then each piece that has arrived, with the piece's hash. A piece counts only while it has that hash.

The Hub states only the SHA-256 of whole files. So a file is compared with it once all of it is here, and then enters
the usual cache of the Hub's client.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from blake3 import blake3
from filelock import FileLock

from sharding.pretrained.hub import MAX_JSON_BYTES, PretrainedError, repository_folder
from sharding.pretrained.hub_client import limit_timeouts
from sharding.pretrained.retries import is_broken_connection, retried

Span = tuple[int, int]
"""The first byte of a range, and the one after its last."""
Advance = Callable[[int], None]
"""A function that is told each number of bytes that has arrived. It may raise PretrainedError to end the download."""

# A request asks for one of this many pieces of what is missing. A kill loses at most that piece.
PIECES = 32
MIN_PIECE = 1 << 16
MAX_PIECE = 1 << 26

READ_BYTES = 1 << 20
LOCK_TIMEOUT_S = 6 * 3600.0
"""How long to wait for another process of this machine that downloads from the same file."""
SHA256 = re.compile(r"[0-9a-f]{64}")


def gaps(wanted: Iterable[Span], present: Iterable[Span] = ()) -> list[Span]:
    """Return the parts of `wanted` that are not `present`, in order, with neighbours joined."""
    joined: list[Span] = []
    for start, stop in sorted(wanted):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(stop, joined[-1][1])
        elif start < stop:
            joined.append((start, stop))
    for first, end in present:
        rests = (rest for start, stop in joined for rest in ((start, min(stop, first)), (max(start, end), stop)))
        joined = [(start, stop) for start, stop in rests if start < stop]
    return joined


def span_bytes(spans: Iterable[Span]) -> int:
    """Return how many bytes the ranges cover."""
    return sum(stop - start for start, stop in gaps(spans))


@dataclass(frozen=True)
class Stated:
    """What the Hub says about a file."""

    size: int
    etag: str
    """The file's ETag. For all but very small files, it is the SHA-256."""


class HubFile:
    """One file of a commit. The methods raise PretrainedError, OSError and the errors of the Hub's client."""

    def __init__(self, source: str, commit: str, name: str) -> None:
        from huggingface_hub import hf_hub_url

        self._title = f"{name} of the model {source}"
        self._url = hf_hub_url(source, name, revision=commit)
        self._repository = repository_folder(source)
        self.path, self._cached = (self._repository / part / commit / name for part in ("ranges", "snapshots"))
        self._journal = Path(f"{self.path}.journal")
        self._checked: dict[str, bool] = {}
        """Whether the piece in a line of the journal has its hash."""
        self._stated: Stated | None = None

    @property
    def stated(self) -> Stated:
        """The size and hash of the file. The Hub is asked only if nothing was downloaded yet."""
        from huggingface_hub import constants, get_hf_file_metadata

        if self._stated is None:
            self._stated = self._noted()
        if self._stated is None:
            limit_timeouts()
            metadata = retried(partial(get_hf_file_metadata, self._url, timeout=constants.HF_HUB_ETAG_TIMEOUT))
            if metadata.size is None:
                raise PretrainedError(f"The Hub does not state the size of {self._title}.")
            self._stated = Stated(metadata.size, re.sub(r"[^0-9a-zA-Z]", "", metadata.etag or ""))
        return self._stated

    def missing(self, spans: Iterable[Span]) -> list[Span]:
        """Return the parts of these ranges that are not here, or are damaged."""
        wanted = gaps(spans)
        present = []
        for line in self._lines()[1:]:
            if piece := re.fullmatch(r"(\d+) (\d+) (\w{64})", line):
                start = int(piece[1])
                stop = int(piece[2])
                if line not in self._checked and any(start < end and first < stop for first, end in wanted):
                    self._checked[line] = self._hash(start, stop) == piece[3]
                if self._checked.get(line):
                    present.append((start, stop))
        return gaps(wanted, present)

    def fetch_header(self) -> None:
        """Download the list of the tensors, with which a safetensors file begins."""
        size = self.stated.size
        self.fetch([(0, min(8, size))])
        with self.path.open("rb") as file:
            if (length := 8 + int.from_bytes(file.read(8), "little")) <= min(size, MAX_JSON_BYTES):
                self.fetch([(0, length)])

    def fetch(self, spans: Iterable[Span], advance: Advance = lambda count: None) -> None:
        """Download what is missing of these ranges."""
        if not (wanted := self.missing(spans)):
            return
        with self._locked():
            if self._noted() is None:
                self._begin()
            piece = min(MAX_PIECE, max(MIN_PIECE, span_bytes(wanted) // PIECES))
            while left := self.missing(wanted):
                start, stop = left[0]
                retried(partial(self._request, start, min(stop, start + piece), advance), reconnects=True)

    def fetch_all(self, advance: Advance = lambda count: None) -> None:
        """Download the rest of the file, compare it with its SHA-256, and give it to the cache of the Hub's client."""
        self.fetch([(0, self.stated.size)], advance)
        with self._locked(), self.path.open("rb") as file:
            etag = self.stated.etag
            if SHA256.fullmatch(etag) and hashlib.file_digest(file, "sha256").hexdigest() != etag:
                self._begin()
                raise PretrainedError(f"{self._title} has arrived damaged: its hash differs. Start again to fetch it.")
            # Link instead of moving, since other processes may be reading the file. If links fail, it stays here only.
            blob = self._repository / "blobs" / etag
            for folder in (blob.parent, self._cached.parent):
                folder.mkdir(parents=True, exist_ok=True)
            with contextlib.suppress(OSError):
                os.link(self.path, blob)
                self._cached.symlink_to(os.path.relpath(blob, self._cached.parent))

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(f"{self.path}.lock", timeout=LOCK_TIMEOUT_S):
            yield

    def _lines(self) -> list[str]:
        is_begun = self.path.exists() and self._journal.exists()
        return self._journal.read_text("ascii", "replace").split("\n") if is_begun else [""]

    def _noted(self) -> Stated | None:
        """Return the size and hash in the journal's first line; None without a journal that fits the file's size."""
        first = re.fullmatch(r"size (\d+), etag (\w*)\.", self._lines()[0])
        return Stated(int(first[1]), first[2]) if first and int(first[1]) == self.path.stat().st_size else None

    def _begin(self) -> None:
        """Start from nothing, with a new journal and an empty sparse file."""
        stated = self.stated
        self._checked.clear()
        self._journal.write_text(f"size {stated.size}, etag {stated.etag}.")
        self.path.unlink(missing_ok=True)
        with self.path.open("wb") as file:
            file.truncate(stated.size)

    def _hash(self, start: int, stop: int) -> str:
        digest = blake3()
        with self.path.open("rb") as file:
            file.seek(start)
            while data := file.read(max(0, min(READ_BYTES, stop - file.tell()))):
                digest.update(data)
        return digest.hexdigest()

    def _request(self, start: int, stop: int, advance: Advance) -> None:
        """Download one range with a single HTTP request."""
        from huggingface_hub import constants, utils

        limit_timeouts()
        size = self.stated.size
        asked = f"{start}-{stop - 1}"
        headers = utils.build_hf_headers() | {"Range": f"bytes={asked}", "Accept-Encoding": "identity"}
        options = {"headers": headers, "follow_redirects": True, "timeout": constants.HF_HUB_DOWNLOAD_TIMEOUT}
        with utils.get_session().stream("GET", self._url, **options) as response:
            utils.hf_raise_for_status(response)
            if response.status_code == 200 and response.headers.get("Content-Length") == str(size):
                # this server knows no ranges
                start = 0
                stop = size
            elif response.headers.get("Content-Range") != f"bytes {asked}/{size}":
                raise PretrainedError(f"The Hub sends other bytes of {self._title} than were asked for.")
            before = span_bytes(self.missing([(start, stop)]))
            try:
                self._receive(response.iter_bytes(), start, stop, advance)
            except Exception as error:  # a connection that has brought something new is simply opened again
                if not is_broken_connection(error) or span_bytes(self.missing([(start, stop)])) == before:
                    raise

    def _receive(self, body: Iterable[bytes], start: int, stop: int, advance: Advance) -> None:
        """Write the body of a response, and enter as much of it into the journal as has arrived."""
        digest = blake3()
        end = start
        with self.path.open("r+b") as file:
            file.seek(start)
            try:
                for data in body:
                    if end + len(data) > stop:
                        raise PretrainedError(f"The Hub sends more bytes of {self._title} than were asked for.")
                    end += file.write(data)
                    digest.update(data)
                    advance(len(data))
            finally:
                file.flush()
                if end > start:
                    line = f"{start} {end} {digest.hexdigest()}"
                    with self._journal.open("a") as journal:
                        journal.write(f"\n{line}")
                    self._checked[line] = True
        if end < stop:
            raise EOFError("the connection has ended early")
