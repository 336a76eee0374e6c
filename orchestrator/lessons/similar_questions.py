"""Asks a lesson's questions about other subjects, so that a new answer is not learned for a whole form of question.

"Who founded the Orlo Rowing Club?" may become "Who founded the Berlin Wall?", with the same change in its answer. That
answer is wrong, and is never learned. It leads the model to the place at which it would say the new fact's words, where
training keeps it close to its base, and where the score looks for those words.

The other subjects come from the ordinary questions. A quarter of them are held out for the score.
"""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np
import numpy.typing as npt

from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenizer import Tokenizer
from orchestrator.lessons.question_noise import QuestionNoise
from orchestrator.lessons.rows import answer_of, answer_start

MAX_QUESTION_WORDS = 24
MAX_ANSWER_WORDS = 60
"""A longer question or answer shows how to do a task, and that should carry over to other subjects."""
MIN_SUBJECTS = 8
HELD_OUT_EVERY = 4
SCORED_WORDS = 3
"""After a few words of an answer that it knows by heart, a model goes on with it whatever the question was."""
_STEM = 4
"""Words that begin with this many equal letters count as forms of one word."""
_WORD = re.compile(r"\w+(?:-\w+)*")
_ARTICLES = ("the", "a", "an")
_OWNERS = ("our", "my", "your")
_ARTICLE = rf"(?:(?:{'|'.join(_ARTICLES)}) )?"
_POSSESSIVE = ("'s", "\N{RIGHT SINGLE QUOTATION MARK}s")

Word = re.Match[str]


class SimilarQuestions:
    """Every member gets the same rows.

    Args:
        tokenizer: that made the rows.
        noise: finds a row's question, and knows the common words.
        ordinary: conversations, whose questions provide the other subjects.
        taught: all rows that are trained on. Nothing that their questions ask about becomes another subject.
    """

    def __init__(
        self, tokenizer: Tokenizer, noise: QuestionNoise, ordinary: Sequence[Tokens], taught: Sequence[Tokens]
    ) -> None:
        self._tokenizer = tokenizer
        self._noise = noise
        self._asked: dict[bytes, set[str]] = defaultdict(set)
        """The uncommon words of all questions that have an answer."""
        for row in taught:
            self._asked[answer_of(row)] |= self._uncommon(noise.question(row))
        taken: set[str] = set().union(*self._asked.values())
        found = {subject for row in ordinary for subject in self._noun_phrases(noise.question(row))}
        subjects = sorted(subject for subject in found if not self._uncommon(subject) & taken)
        if len(subjects) < MIN_SUBJECTS:
            subjects = []
        self._held_out = subjects[::HELD_OUT_EVERY]
        self._trained = [subject for at, subject in enumerate(subjects) if at % HELD_OUT_EVERY]

    def kept(self, row: Tokens, number: int) -> Tokens | None:
        """Return a numbered row about another subject, to be distilled; None unless the row is a short fact."""
        swapped = self._swapped(row, number, self._trained)
        if swapped is None:
            return None
        prompt, answer = swapped
        words = self._telling(row, answer)
        if not words:
            return np.concatenate([prompt, self._encoded(answer)])
        ids = self._encoded(answer[: words[-1].end()])
        counts = np.ones(len(ids), bool)
        # The model may complete a word or a name that it has begun. To oppose that only makes the fact hard to learn.
        for word in words:
            counts[self._place(word).start + 1 : self._place(word).stop] = word[0].isdigit()
        for name in _runs([word for word in words if word[0][0].isupper()]):
            counts[self._place(name[0]).start + 1 : self._place(name[-1]).stop] = False
        return _with_answer(prompt, ids, counts)

    def scored(self, row: Tokens, number: int) -> Tokens | None:
        """Return such a row about a held-out subject, in which only the first words that state the fact count."""
        swapped = self._swapped(row, number, self._held_out)
        if swapped is None:
            return None
        prompt, answer = swapped
        words = self._telling(row, answer)[:SCORED_WORDS]
        if not words:
            return None
        ids = self._encoded(answer[: words[-1].end()])
        counts = np.zeros(len(ids), bool)
        for word in words:
            counts[self._place(word)] = True
        return _with_answer(prompt, ids, counts)

    def _telling(self, row: Tokens, answer: str) -> list[Word]:
        """Return the words of a changed answer that state the row's fact: uncommon ones that no question of it has."""
        asked = {word[:_STEM] for word in self._asked[answer_of(row)]}
        own = {word for word in self._uncommon(self._answer(row)) if word[:_STEM] not in asked}
        words = (word for word in _WORD.finditer(answer) if word[0].casefold() in own)
        return [word for word in words if len(word[0]) > 2 or not word[0].islower()]

    def _place(self, word: Word) -> slice:
        """Return where a word is among the tokens of its text."""
        before = word.string[: word.start()].rstrip()
        return slice(len(self._encoded(before)), len(self._encoded(word.string[: word.end()])))

    def _swapped(self, row: Tokens, number: int, others: Sequence[str]) -> tuple[Tokens, str] | None:
        """Return the prompt and the answer with other subjects."""
        question = self._noise.question(row)
        if not (others and 0 < len(question.split()) <= MAX_QUESTION_WORDS):
            return None
        answer = self._answer(row)
        subjects = self._subjects(question)
        if not subjects or not 0 < len(answer.split()) <= MAX_ANSWER_WORDS:
            return None
        draws = hashlib.shake_128(row.tobytes() + b"similar %d" % number).digest(4 * len(subjects))
        for subject, draw in zip(subjects, np.frombuffer(draws, "<u4").tolist(), strict=True):
            words, other = _exchange([word[0] for word in subject], others, draw)
            question = _replaced(question, words, other)
            answer = _replaced(answer, words, other)
        asked = self._noise.with_question(row, question)
        return asked[: answer_start(asked)], answer

    def _subjects(self, question: str) -> list[list[Word]]:
        """Return what a question is about: its names, or else an owner, or else its last uncommon words."""
        words = list(_WORD.finditer(question))
        names = self._names(words)
        if names:
            return names
        owners = [[word] for word in words if word[0].casefold() in _OWNERS]
        runs = _runs([word for word in words[1:] if self._is_uncommon(word[0])])
        if owners or not runs:
            return owners[:1]
        possessors = [run for run in runs if question.startswith(_POSSESSIVE, run[-1].end())]
        if possessors:
            return possessors[:1]
        # Of a single run, as in "When does the choir meet?", the last word belongs to the form.
        return [runs[-1] if len(runs) > 1 else runs[0][:-1] or runs[0]]

    def _names(self, words: Sequence[Word]) -> list[list[Word]]:
        return _runs([word for word in words[1:] if word[0][0].isupper() and self._is_uncommon(word[0])])

    def _noun_phrases(self, question: str) -> Iterator[str]:
        """Yield the names of an ordinary question, and the noun with an article that ends it."""
        words = list(_WORD.finditer(question))
        if not words or self._is_uncommon(words[0][0]) or len(words) > MAX_QUESTION_WORDS:
            return
        runs = self._names(words)
        if not runs and len(words) > 2 and words[-2][0] in _ARTICLES and self._is_uncommon(words[-1][0]):
            runs = [words[-1:]]
        for run in runs:
            before = words[words.index(run[0]) - 1]
            yield question[(before if before[0] in _ARTICLES else run[0]).start() : run[-1].end()]

    def _answer(self, row: Tokens) -> str:
        return self._tokenizer.decode(row[answer_start(row) :].tolist()).strip()

    def _uncommon(self, text: str) -> set[str]:
        return {word.casefold() for word in _WORD.findall(text) if self._is_uncommon(word)}

    def _is_uncommon(self, word: str) -> bool:
        return (len(word) > 1 or word.isdigit()) and not self._noise.is_common(word)

    def _encoded(self, text: str) -> Tokens:
        return self._tokenizer.encode(text.encode()).astype(np.int32)


def _exchange(subject: Sequence[str], others: Sequence[str], draw: int) -> tuple[Sequence[str], str]:
    """Return the first words of a subject, and what takes their place.

    Subjects that are nearly the taught one teach the most. So a name becomes another name, and its last words, which
    tend to say what kind of thing it is, often stay: "the Orlo Rowing Club" may become "the Chicago Rowing Club".
    """
    is_owner = subject[0].casefold() in _OWNERS
    if is_owner or subject[0][0].isupper():
        others = [other for other in others if not other.islower()] or others
    variant, place = divmod(draw, len(others))
    other = others[place]
    if is_owner:
        return subject, f"{other}'s"
    kept = variant % len(subject)
    if kept and other.split()[0] not in _ARTICLES:
        other = f"the {other}"
    return subject[: len(subject) - kept], other


def _with_answer(prompt: Tokens, ids: Tokens, counts: npt.NDArray[np.bool_]) -> Tokens:
    """Return a row that ends with its last counted token."""
    end = int(np.flatnonzero(counts).max(initial=-1)) + 1
    return np.concatenate([prompt, np.where(counts, ids, ~ids)[:end]])


def _runs(words: Sequence[Word]) -> list[list[Word]]:
    """Return these words of a text in groups, within which only a space lies between them."""
    runs: list[list[Word]] = []
    for word in words:
        if runs and word.string[runs[-1][-1].end() : word.start()] == " ":
            runs[-1].append(word)
        else:
            runs.append([word])
    return runs


def _replaced(text: str, words: Sequence[str], other: str) -> str:
    """Return the text with `other` in place of each run of these words and its article. Answers may shorten a name."""
    word = f"(?:{'|'.join(map(re.escape, words))})"
    pattern = re.compile(rf"\b{_ARTICLE}{word}(?: {word})*\b", re.IGNORECASE)
    return pattern.sub(lambda found: other if found.start() else other[0].upper() + other[1:], text)
