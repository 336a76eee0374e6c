"""Brings the packed tokenizer and chat template to a gateway whose machine does not have the model's files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from actors.accounting.messages import VocabularyPart, VocabularyWanted
from actors.steps.core.effects import Send

PART_BYTES = 64 << 10
"""One is under way at a time. A larger one would delay the votes behind it on a slow uplink."""
MAX_BYTES = 32 << 20
ANSWER_S = 10.0
"""Then the next founder is asked."""
COPIES = 4
"""That one process of a peer gets at most."""


class VocabularyTransfer:
    """Both sides. Only founders are asked: a template decides what the model is told."""

    def __init__(self) -> None:
        self.packed = b""
        """Empty until it is complete."""
        self.is_wanted = False
        self._received = bytearray()
        self._source, self._due, self._turn = "", 0.0, 0
        self._sent: Counter[str] = Counter()

    def tick(self, now: float, founders: Sequence[str]) -> list[Send]:
        """Begin with the next founder, unless one is sending."""
        if self.packed or not self.is_wanted or not founders or now < self._due:
            return []
        self._source, self._due, self._turn = founders[self._turn % len(founders)], now + ANSWER_S, self._turn + 1
        self._received.clear()
        return [Send(self._source, VocabularyWanted(0))]

    def take(self, now: float, peer: str, part: VocabularyPart) -> list[Send]:
        """Take a part, and ask for the next."""
        if self.packed or peer != self._source or part.offset != len(self._received):
            return []
        if not part.data or not part.offset + len(part.data) <= part.size <= MAX_BYTES:
            self._source, self._due = "", now
            return []
        self._received += part.data
        if len(self._received) == part.size:
            self.packed, self._received = bytes(self._received), bytearray()
            return []
        self._due = now + ANSWER_S
        return [Send(peer, VocabularyWanted(len(self._received)))]

    def answer(self, peer: str, wanted: VocabularyWanted) -> list[Send]:
        """Send a part."""
        is_allowed = wanted.offset >= 0 and self._sent[peer] < COPIES * len(self.packed)
        data = self.packed[wanted.offset : wanted.offset + PART_BYTES] if is_allowed else b""
        self._sent[peer] += len(data)
        return [Send(peer, VocabularyPart(wanted.offset, len(self.packed), data))]

    def forget(self, peer: str) -> None:
        """A peer is lost. Its next process may need it again."""
        self._sent.pop(peer, None)
