"""Decides which rows of a model's sources still hold: a newer answer to a question replaces the older one."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.lessons.rows import answer_of, answer_start, is_text
from orchestrator.data.tokens.id_store import Tokens

MAX_WORDINGS = 20
MIN_ANSWER_TOKENS = 5
"""A shorter answer, or one with more questions, may well belong to unrelated ones, as `Yes.` does."""
_WORDS = re.compile(r"\w+|[-+*/=<>^%$#&@]")


@dataclass(frozen=True)
class _Row:
    ids: Tokens
    source: int


class Knowledge:
    """Takes sources from the oldest to the newest.

    Questions are equal if they differ only in case, spaces and punctuation. With a replaced row go the other wordings
    of its answer. One source may have several answers to a question.

    Args:
        decode: returns the text of token ids.
    """

    def __init__(self, decode: Callable[[Sequence[int]], str]) -> None:
        self._decode = decode
        self._rows: dict[bytes, _Row] = {}
        self._by_question: dict[str, list[bytes]] = defaultdict(list)
        self._by_answer: dict[bytes, list[bytes]] = defaultdict(list)
        self._replaced_by: dict[bytes, tuple[str, bytes]] = {}
        """The source and the row that have replaced a row."""
        self.brought: list[list[Tokens]] = []
        """The rows that each source has added, also if they were replaced later. These alone give the same result."""

    def add(self, name: str, rows: Sequence[Tokens], *, insists: bool = False) -> int:
        """Take the next source, and return how many rows it has replaced.

        A file that is named again still has the rows that others have corrected since. So those stay replaced, unless
        it `insists`, as a new correction does, or has replaced them itself and no longer has that newer answer.
        """
        given = {row.tobytes(): row for row in rows}
        fresh = {key: row for key, row in given.items() if key not in self._rows}
        questions = {key: self._question(row) for key, row in fresh.items()}
        for key in fresh.keys() & self._replaced_by.keys():
            source, newer = self._replaced_by[key]
            if not insists and (source != name or newer in given):
                del fresh[key]
        outdated = {old: key for key, row in fresh.items() for old in self._contradicted(questions[key], row)}
        for old, key in outdated.items():
            del self._rows[old]
            self._replaced_by[old] = name, key
        for key, row in fresh.items():
            self._rows[key] = _Row(row, len(self.brought))
            self._by_question[questions[key]].append(key)
            self._by_answer[answer_of(row)].append(key)
        self.brought.append(list(fresh.values()))
        return len(outdated)

    def by_source(self) -> list[list[Tokens]]:
        """Return the rows that hold, each under the source that has brought it."""
        found: list[list[Tokens]] = [[] for _ in self.brought]
        for row in self._rows.values():
            found[row.source].append(row.ids)
        return found

    def _question(self, row: Tokens) -> str:
        return " ".join(_WORDS.findall(self._decode(plain_ids(row[: answer_start(row)]).tolist()).casefold()))

    def _contradicted(self, question: str, row: Tokens) -> list[bytes]:
        found = []
        for key in () if is_text(row) else self._by_question.get(question, ()):
            if (old := self._rows.get(key)) is not None and (answer := answer_of(old.ids)) != answer_of(row):
                wordings = self._by_answer[answer]
                is_fact = len(wordings) <= MAX_WORDINGS and len(old.ids) - answer_start(old.ids) >= MIN_ANSWER_TOKENS
                found += [one for one in wordings if one in self._rows] if is_fact else [key]
        return found
