"""Bytes that are fetched from peers into memory: a roster, a tokenizer, or a file of a checkpoint.

States and frozen weights use the same messages and the same `ChunkRequests`, but go to the disk chunk by chunk.
"""

from __future__ import annotations

from collections.abc import Iterable

from actors.steps.recovery.chunk_fetch import WINDOW, ChunkRequests
from actors.steps.recovery.chunking import Chunking
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest, TransferKind

PAGE_BYTES = 32 << 10
"""The size of a chunk that travels with the control messages. Larger ones would delay votes on a slow uplink."""
FILE_CHUNK_BYTES = 256 << 10
"""The size of a chunk of a file, which travels in the background."""
_AHEAD_S = 0.25
"""A file is requested this far ahead, at the rate at which it has come. That covers any round trip, so a fast link is
filled. More would keep small files waiting behind it on a slow one."""
_WIDEST_WINDOW = 64


def page(request: ChunkRequest, data: bytes) -> ChunkPage:
    """Return the answer to a request for a part of these bytes. Without bytes, it says that they are not here."""
    start = request.chunk * PAGE_BYTES
    return ChunkPage(request.part, request.name, request.chunk, data[start : start + PAGE_BYTES] if start >= 0 else b"")


class Download(ChunkRequests):
    """Asks one provider at a time, since only the whole has a hash. One that fails or is silent is dropped.

    Args:
        part: what kind of bytes they are.
        name: their hash, by which providers find them.
        length: their number.
        patience_s: the time that a provider has for the next chunk.
    """

    def __init__(self, part: TransferKind, name: bytes, length: int, patience_s: float) -> None:
        super().__init__(Chunking(length, FILE_CHUNK_BYTES if part is TransferKind.FILE else PAGE_BYTES))
        self.part = part
        self.name = name
        self.length = length
        self._patience_s = patience_s
        self._chunks: dict[int, bytes] = {}
        self.senders: set[str] = set()
        """The peers that have sent the chunks that are here."""
        self._refused: set[str] = set()
        self.due = 0.0
        """When the provider that is asked counts as silent."""

    def offered(self, peers: Iterable[str]) -> None:
        """Add providers, which are asked after the known ones."""
        self.providers = list(dict.fromkeys([*self.providers, *(peer for peer in peers if peer not in self._refused)]))

    def requests(self, now: float) -> list[tuple[str, ChunkRequest]]:
        """Return the requests to send, each with its provider. Without `providers` afterwards, it has failed."""
        if now >= self.due:
            for peer in self.outstanding:
                self.without(peer)
        if not self.outstanding:
            self.due = now + self._patience_s
            if not self.begun:
                self.began = now
        load: dict[str, int] = {}
        self.owed(load)
        asked = self.ask(self.providers[:1], load, self._window(now))
        return [(peer, ChunkRequest(self.part, 0, chunk, self.name)) for peer, chunk in asked]

    def _window(self, now: float) -> int:
        """Return how many chunks may be outstanding: more for a fast file, but few for pages, which delay votes."""
        if self.part is not TransferKind.FILE or now <= self.began:
            return WINDOW
        chunks_per_s = len(self._chunks) / (now - self.began)
        return max(WINDOW, min(_WIDEST_WINDOW, int(chunks_per_s * _AHEAD_S)))

    def take(self, now: float, peer: str, chunk: int, data: bytes) -> None:
        """Take an answer, if it was asked for."""
        if not self.is_owed(chunk, peer):
            return
        if len(data) != self._chunking.elements(chunk):
            self.without(peer)
            return
        self._chunks[chunk] = data
        self.due = now + self._patience_s
        self.senders.add(peer)
        self.add(chunk)

    def data(self) -> bytes:
        """Return all bytes of a complete download. The caller compares their hash."""
        return b"".join(self._chunks[chunk] for chunk in sorted(self._chunks))

    def again(self) -> Download:
        """Return a new download without those who have sent these bytes, because they are wrong."""
        other = Download(self.part, self.name, self.length, self._patience_s)
        other._refused = self._refused | self.senders
        other.offered(self.providers)
        return other
