"""Counts what reading a corpus has taken, left out or changed, so that the start of a run can report it.

Readers and tokenizers add to one `Notes` object as they go. A *topic* is what is counted, such as skipped rows, and a
*kind* subdivides it, such as the reason for skipping. `row_lines.py` turns the topics about rows into sentences.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum

from orchestrator.environment.output.shareable import without_credentials

MAX_EXAMPLES = 3
MAX_KINDS = 40
"""The kinds of a topic that `add_all` tells apart. Each row of a file may have keys of its own."""
_QUERY = re.compile(r"\?[\w.-]+=[^\s,]*")


def _without_secret(example: str) -> str:
    """Remove credentials and URL queries from an example, since examples are cached and printed.

    An example may have only the last name of a URL with its query, so queries are removed wherever they stand.
    """
    return _QUERY.sub("", without_credentials(example)) if "?" in example or "@" in example else example


class Topic(StrEnum):
    """What is counted."""

    TAKEN = "taken"
    """Files that were read, by format."""
    LEFT = "left"
    """Files and folders that were not, by reason."""
    SKIPPED = "skipped"
    """Rows that give no document, by reason."""
    HELD_OUT = "held out"
    """Documents that are left out because the run validates or evaluates on an equal one."""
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
    IGNORED = "ignored"
    """Rows with a key that nothing reads, by key."""
    UNREAD = "unread"
    """Rows with weights or a mask that no loss asks for, by column."""
    BESIDE_TEXT = "beside text"
    """Rows whose text is read although they have token ids."""
    LOST = "lost"
    """Rows of which the chat template drops something, by what."""
    UNLEARNED = "unlearned"
    """Rows with an answer that does not count, by reason."""
    WRITTEN = "written"
    """Rows that a chat template has written already, by what counts of them."""
    AS_TOKEN = "as token"
    """Conversations whose text has the name of a special token, by name."""
    ENDLESS = "endless"
    """The chat template writes no end token after an answer."""
    REMOVED = "removed"
    """What a file has besides its text, such as pictures and a program's markup, by kind."""
    EXPORTED = "exported"
    """Chats that an assistant has exported, by its name."""
    OF_EXPORT = "of export"
    """Rows of an assistant's export that are read like any others. They still have the account's data."""
    PEOPLE = "people"
    """The people who have written in the exports of messengers, besides the person whose answers are learned."""
    TRANSCRIPT = "transcript"
    """Exports of WhatsApp that are read as plain text."""
    DOUBTFUL = "doubtful"
    """Files that are read although their names say that they may be something else, by what that is."""
    CONFIGURATIONS = "configurations"
    """Configurations of a dataset that are read together, by their names. The example says how to choose one."""


@dataclass
class Notes:
    """What reading a corpus has taken, left out or changed.

    For each topic and kind, it has a count and the first examples. There are few kinds, so it stays small.
    """

    counts: dict[str, dict[str, tuple[int, list[str]]]] = field(default_factory=dict)
    """Can be stored as JSON."""

    def add(self, topic: Topic, kind: str = "", example: str = "", number: int = 1) -> None:
        """Add `number` to the count of a topic and kind, and keep the example if it is among the first."""
        if number:
            self._add(topic.value, kind, number, [example])

    def add_all(self, remarks: Iterable[tuple[Topic, str]], example: str) -> None:
        """Count each of these topics and kinds once."""
        for topic, kind in sorted(remarks):
            known = self.counts.get(topic, {})
            self.add(topic, kind if kind in known or len(known) < MAX_KINDS else "others", example)

    def _add(self, topic: str, kind: str, number: int, examples: list[str]) -> None:
        kinds = self.counts.setdefault(topic, {})
        before, known = kinds.get(kind, (0, []))
        if len(known) < MAX_EXAMPLES:
            known = list(dict.fromkeys([*known, *map(_without_secret, examples)]))[:MAX_EXAMPLES]
        kinds[kind] = (before + number, known)

    def of(self, topic: Topic) -> list[tuple[str, int, list[str]]]:
        """Return kind, count and examples of everything in a topic, sorted by kind."""
        return sorted((kind, number, examples) for kind, (number, examples) in self.counts.get(topic, {}).items())

    def total(self, topic: Topic) -> int:
        """Return the sum of a topic's counts."""
        return sum(number for _, number, _ in self.of(topic))

    def __add__(self, other: Notes) -> Notes:
        both = Notes()
        for notes in (self, other):
            for topic in Topic:
                for kind, number, examples in notes.of(topic):
                    both._add(topic.value, kind, number, examples)
        return both
