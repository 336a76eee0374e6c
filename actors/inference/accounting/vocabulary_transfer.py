"""Brings the packed tokenizer and chat template to a gateway whose machine does not have the model's files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from blake3 import blake3

from actors.inference.accounting.messages import VocabularyOffer, VocabularyWanted
from actors.steps.recovery.download import PAGE_BYTES, Download, page
from actors.steps.recovery.transfer_messages import ChunkPage, ChunkRequest, TransferKind
from actors.steps.shared.effects import Send

PART_BYTES = PAGE_BYTES
MAX_BYTES = 32 << 20
ANSWER_S = 10.0
"""Then the next founder is asked."""
COPIES = 4
"""The most copies of the vocabulary that one process of a peer gets."""


class VocabularyTransfer:
    """Both sides. Only founders are asked: a template decides what the model is told."""

    def __init__(self) -> None:
        self.packed = b""
        """The packed tokenizer; empty until it is complete."""
        self.is_wanted = False
        self._download: Download | None = None
        self._source = ""
        self._due = 0.0
        self._turn = 0
        self._sent: Counter[str] = Counter()

    def tick(self, now: float, founders: Sequence[str]) -> list[Send]:
        """Begin with the next founder, unless one is sending."""
        sends = self._request(now)
        if self.packed or self._download or not self.is_wanted or not founders or now < self._due:
            return sends
        self._source = founders[self._turn % len(founders)]
        self._due = now + ANSWER_S
        self._turn = self._turn + 1
        return [Send(self._source, VocabularyWanted())]

    def take(self, now: float, peer: str, part: VocabularyOffer | ChunkPage) -> list[Send]:
        """Take an offer or a page, and ask for what follows."""
        if isinstance(part, ChunkPage) and self._download is not None:
            self._download.take(now, peer, part.chunk, part.data)
        elif isinstance(part, VocabularyOffer) and peer == self._source:
            self._source = ""
            self._due = now
            if 0 < part.size <= MAX_BYTES:
                self._download = Download(TransferKind.TOKENIZER, part.digest, part.size, ANSWER_S)
                self._download.offered([peer])
        return self._request(now)

    def _request(self, now: float) -> list[Send]:
        if (download := self._download) is None:
            return []
        sends = [Send(peer, request) for peer, request in download.requests(now)]
        if download.complete and blake3(download.data()).digest() == download.name:
            self.packed = download.data()
        if download.complete or not download.providers:
            self._download = None
        return sends

    def answer(self, peer: str, wanted: VocabularyWanted | ChunkRequest) -> list[Send]:
        """Send an offer or a page."""
        packed = self.packed if self._sent[peer] < COPIES * (len(self.packed) + 2 * PART_BYTES) else b""
        self._sent[peer] += PART_BYTES * bool(packed)
        if isinstance(wanted, ChunkRequest):
            return [Send(peer, page(wanted, packed))]
        return [Send(peer, VocabularyOffer(blake3(packed).digest(), len(packed)))]

    def forget(self, peer: str) -> None:
        """A peer is lost. Its next process may need it again."""
        self._sent.pop(peer, None)
