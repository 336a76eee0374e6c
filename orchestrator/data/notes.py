"""Counts what reading a corpus has taken, left out or changed, so that the start of a run can say it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum


class Topic(StrEnum):
    """What is counted."""

    TAKEN = "taken"
    """Files that were read, by format."""
    LEFT = "left"
    """Files and folders that were not, by reason."""
    SKIPPED = "skipped"
    """Rows that give no document, by reason."""
    LIST = "list"
    """JSON files whose rows are a list inside an object, by the list's name."""
    INVALID = "invalid"
    """Bytes that are no UTF-8."""
    MARKS = "marks"
    """End-of-text marks that have ended a document, by mark."""
    SPECIAL = "special"
    """Names of other special tokens that were encoded as plain text."""
    UNKNOWN = "unknown"
    """Tokens that stand for text which the tokenizer does not know."""
    DROPPED = "dropped"
    """Letters of the first documents for which the tokenizer gives no token, in thousandths."""


@dataclass
class Notes:
    """For each topic and kind, a count and the first example. There are few kinds, so it stays small."""

    counts: dict[str, dict[str, tuple[int, str]]] = field(default_factory=dict)
    """Can be stored as JSON."""

    def add(self, topic: Topic, kind: str = "", example: str = "", number: int = 1) -> None:
        """Count something."""
        if number:
            kinds = self.counts.setdefault(topic.value, {})
            before, first = kinds.get(kind, (0, example))
            kinds[kind] = (before + number, first)

    def of(self, topic: Topic) -> list[tuple[str, int, str]]:
        """Return kind, count and example of everything in a topic, sorted by kind."""
        return sorted((kind, number, example) for kind, (number, example) in self.counts.get(topic, {}).items())

    def total(self, topic: Topic) -> int:
        """Return the sum of a topic's counts."""
        return sum(number for _, number, _ in self.of(topic))

    def __add__(self, other: Notes) -> Notes:
        both = Notes()
        for notes in (self, other):
            for topic in Topic:
                for kind, number, example in notes.of(topic):
                    both.add(topic, kind, example, number)
        return both
