"""Varies the questions of rows that a lesson repeats, so that an answer is not learned for one wording alone.

A variant puts a question's *key words*, which are the uncommon ones, into the frame of an ordinary question: "Tell me
the duty of latecomers." may become "Which duty do latecomers?". It need not be good English. The same frames keep
their ordinary answers with their own key words, so the model has to tell the two apart by those.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import takewhile

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenizer import Tokenizer
from orchestrator.lessons.rows import answer_of, answer_start

MAX_WORDS = 14
"""In a longer question, the order of the words matters."""
MIN_COMMON = 4
COMMON_SHARE = 0.016
"""A word is common if this share of the ordinary questions have it, and at least `MIN_COMMON`."""
MIN_FRAMES = 20
_HEADER_TOKENS = 3
_PLAIN = re.compile(r"[^\W\d_]+(?:['-][^\W\d_]+)*")
_NEGATION = re.compile(r"no|not|never|\w+n't")


class QuestionNoise:
    """Every member gets the same variants.

    Args:
        tokenizer: that made the rows.
        ordinary: conversations, which show the chat template, the common words and the frames.
        taught: all rows that are trained on.
    """

    def __init__(self, tokenizer: Tokenizer, ordinary: Sequence[Tokens], taught: Sequence[Tokens]) -> None:
        self._tokenizer = tokenizer
        self._taught = taught
        prompts = [plain_ids(row[:start]).tolist() for row in ordinary if (start := _first_answer(row))]
        self._header = _common_start(prompts)[-_HEADER_TOKENS:]
        self._footer = _common_start([one[::-1] for one in prompts])[::-1]
        questions = [words for row in ordinary if (words := self._words(row))]
        counts = Counter(word for words in questions for word in set(map(str.casefold, words)))
        least = max(MIN_COMMON, COMMON_SHARE * len(questions))
        self._common = {word for word, count in counts.items() if count >= least and not _NEGATION.fullmatch(word)}
        self._frames = [one for one in questions if one[0].casefold() in self._common and self._key_words(one)]

    def varied(self, row: Tokens, number: int) -> Tokens:
        """Return a variant of a row, or the row if its question is not short and plain, or would be ambiguous."""
        words = self._key_words(self._words(row)) if len(self._frames) >= MIN_FRAMES else []
        if not words or len(self._answers[frozenset(map(str.casefold, words))]) > 1:
            return row
        draws = np.frombuffer(hashlib.shake_128(row.tobytes() + b"%d" % number).digest(8), "<u4").tolist()
        turn = draws[0] // 2 % len(words) * (draws[0] % 2)
        question = self._filled(self._frames[draws[1] % len(self._frames)], words[turn:] + words[:turn])
        return self.with_question(row, question)

    def question(self, row: Tokens) -> str:
        """Return the question of a row that has exactly one; otherwise nothing."""
        start, end = self._span(row)
        return self._tokenizer.decode(plain_ids(row[start:end]).tolist())

    def with_question(self, row: Tokens, question: str) -> Tokens:
        """Return a row that has exactly one question, with this one in its place."""
        start, end = self._span(row)
        ids = self._tokenizer.encode(question.encode()).astype(np.int32)
        return np.concatenate([row[:start], ~ids, row[end:]])

    def is_common(self, word: str) -> bool:
        """Whether many ordinary questions have this word."""
        return word.casefold() in self._common

    @cached_property
    def _answers(self) -> dict[frozenset[str], set[bytes]]:
        """The taught answers, by the key words of their questions.

        Only a common word tells "When is the party?" from "Where is the party?".
        """
        found: dict[frozenset[str], set[bytes]] = defaultdict(set)
        for row in self._taught:
            found[frozenset(map(str.casefold, self._key_words(self._words(row))))].add(answer_of(row))
        return found

    def _filled(self, frame: Sequence[str], words: list[str]) -> str:
        """The last place takes the words that are left."""
        places = [at for at, word in enumerate(frame) if word.casefold() not in self._common]
        fills = {place: words[at : None if place == places[-1] else at + 1] for at, place in enumerate(places)}
        return " ".join(word for at, own in enumerate(frame) for word in fills.get(at, [own])) + "?"

    def _key_words(self, words: Iterable[str]) -> list[str]:
        return [word for word in words if word.casefold() not in self._common]

    def _words(self, row: Tokens) -> list[str]:
        """Return the words of a row's only question; none if it has numbers, code or several sentences."""
        start, end = self._span(row)
        if not 0 < end - start <= 8 * MAX_WORDS:
            return []
        words = self._tokenizer.decode(plain_ids(row[start:end]).tolist()).rstrip(" ?.").split()
        return words if len(words) <= MAX_WORDS and all(map(_PLAIN.fullmatch, words)) else []

    def _span(self, row: Tokens) -> tuple[int, int]:
        prompt = plain_ids(row[: _first_answer(row)]).tolist()
        end = len(prompt) - len(self._footer)
        if not self._header or len(prompt) != answer_start(row) or prompt[end:] != self._footer:
            return 0, 0
        size = len(self._header)
        return next(((at, end) for at in range(end, size - 1, -1) if prompt[at - size : at] == self._header), (0, 0))


def _first_answer(row: Tokens) -> int:
    return int(np.argmax(row >= 0))


def _common_start(rows: Sequence[list[int]]) -> list[int]:
    return [ids[0] for ids in takewhile(lambda ids: len(set(ids)) == 1, zip(*rows, strict=False))]
