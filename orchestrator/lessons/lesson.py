"""Decides how often a fine-tuning run sees each row and in which order, and on which rows it is scored. Pure functions.

The unit is the *answer*: a correction with one wording is repeated as often as a fact with ten.
"""

from __future__ import annotations

import hashlib
import math
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import chain, zip_longest

import numpy as np
import numpy.typing as npt

from orchestrator.data.samples.lesson_plan import (
    MIN_PASSES,
    LessonPlan,
    SourceUse,
)
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.lessons.rows import answer_of, is_text, packed, sample_of
from orchestrator.lessons.similar_questions import SimilarQuestions
from sharding.packed_rows import DISTILLED, ID_BITS, SYMMETRIC
from sharding.train_config import SCORED_SETS, TrainConfig

REPEATS = 30
"""How often a new answer is trained on, unless its source is large."""
TEXT_REPEATS = 8
SOURCE_ROWS = 3000
"""A source whose answers would take more rows than this repeats them less, down to `MIN_PASSES`."""
MIN_REPLAYED = 120
"""The earlier rows of a lesson, if it has fewer new ones than that. Otherwise there are as many of each."""
DISTILLED_EVERY = 4
"""One in this many microbatches has ordinary conversations, and one or two others may have similar questions."""
MIN_SIMILAR = 400
"""At least this many similar questions are made, since a small lesson is repeated and should get fresh ones."""
SMALL_LESSON = 120
"""A lesson with up to this many samples has twice the similar questions. A larger one has enough steps for them."""
MIN_WORDINGS = 3
"""Of an answer with this many questions, one is held out for the score."""
MIN_VARIED = 4
"""The rows that an answer must have in a lesson for some of their questions to be varied."""
HELD_OUT_EVERY = 10
"""One in this many ordinary conversations is held out."""


class Lesson:
    """An endless sequence of samples to train on, and the samples of a validation. All rows must fit `train.seq_len`.

    Args:
        new: the rows of each source that is to be learned. One at least has some.
        earlier: those that the model has learned before.
        ordinary: those on which it is to stay as its base is.
        train: of the run.
        packs: whether several rows may share a sample.
        tested: rows that are only scored, among the new ones.
        vary: returns a numbered variant of a row, with the same answer.
        similar: makes rows about other subjects, if `train.similar_questions` asks for them.
    """

    def __init__(
        self,
        new: Sequence[Sequence[Tokens]],
        earlier: Sequence[Tokens],
        ordinary: Sequence[Tokens],
        train: TrainConfig,
        *,
        packs: bool,
        tested: Sequence[Tokens] = (),
        vary: Callable[[Tokens, int], Tokens] = lambda row, number: row,
        similar: SimilarQuestions | None = None,
    ) -> None:
        self._train = train
        self._packs = packs
        self._vary = vary
        facts = [self._shuffled(_by_answer(rows), "new") for rows in new]
        # Sources take turns, the newest first, so that a single correction is scored beside thousands of rows.
        firsts = [[wordings[-1] for wordings in source] for source in reversed(facts)]
        turns = [row for row in chain.from_iterable(zip_longest(tested, *firsts)) if row is not None]
        scored_new = self._scored(turns, 1)
        scored = {id(row) for row in chain.from_iterable(scored_new)}
        held = [one for one in chain.from_iterable(facts) if id(one[-1]) in scored and _has_many_questions(one)]
        for wordings in held:
            wordings.pop()
        repeated = [[_repeated(wordings, len(source)) for wordings in source] for source in facts]
        known = self._shuffled(_by_answer(earlier), "earlier")
        taught = list(chain.from_iterable(repeated))
        replayed = _in_turns(known, max(MIN_REPLAYED, sum(map(len, taught))))
        # Each version gets other variants and other ordinary rows, also if it has the seed of the one before.
        self._salt = zlib.crc32(b"".join(row.tobytes() for row in turns))
        varied = [self._with_variants(rows) for rows in (*taught, *replayed)]
        self._trained = packed(self._spread(varied), train.seq_len, packs=packs)
        unseen = ordinary[::HELD_OUT_EVERY]
        seen = [[row] for at, row in enumerate(ordinary) if at % HELD_OUT_EVERY]
        kept = self._about_others(similar.kept, self._spread([*taught, *replayed], "similar")) if similar else []
        halves = [kept[0::2], kept[1::2]] if len(self._trained) <= SMALL_LESSON else [kept]
        distilled = (self._spread(seen, f"ordinary {self._salt}"), *halves)
        self._distilled = [packed(rows, train.seq_len, packs=packs) for rows in distilled if rows]
        """The samples of each kind of distilled microbatch."""
        probes = self._about_others(similar.scored, turns[:MIN_SIMILAR]) if similar else []
        least_replayed = [one[-1] for one in reversed(known)]
        self._sets = (scored_new, self._scored(least_replayed, 1), self._scored(unseen, 2), self._scored(probes, 1))
        uses = zip(new, facts, repeated, strict=True)
        share = 1 - len(self._distilled) / DISTILLED_EVERY
        self.plan = LessonPlan(
            new=tuple(SourceUse(len(rows), len(answers), sum(map(len, often))) for rows, answers, often in uses),
            held_out=len(held),
            earlier=len(earlier),
            replayed=sum(map(len, replayed)),
            ordinary=len(ordinary),
            steps=math.ceil(len(self._trained) / (share * train.num_microbatches * train.microbatch_size)),
            similar=len(kept),
        )

    def padding_share(self) -> float:
        """Return the share of the training samples' tokens that only fill them."""
        seq_len = self._train.seq_len

        def filled(samples: Sequence[Sequence[Tokens]]) -> float:
            return sum(min(seq_len, sum(map(len, rows))) for rows in samples) / (len(samples) * seq_len)

        distilled = sum(map(filled, self._distilled))
        return 1 - (distilled + (DISTILLED_EVERY - len(self._distilled)) * filled(self._trained)) / DISTILLED_EVERY

    def train_sample(self, number: int) -> Tokens:
        """Return a sample to train on, shape [T + 1]. Those of one microbatch are all distilled, or none is."""
        size = self._train.microbatch_size
        microbatch, row = divmod(number, size)
        if self._distilled:
            # Their places change from step to step. Otherwise one replica might compute all of them.
            turn, place = divmod(microbatch, DISTILLED_EVERY)
            places = [(turn + kind) % DISTILLED_EVERY for kind in range(len(self._distilled))]
            if place in places:
                kind = places.index(place)
                samples = self._distilled[kind]
                return self._for_distillation(samples[(turn * size + row) // 2 % len(samples)], is_similar=kind > 0)
            microbatch -= turn * len(places) + sum(other < place for other in places)
        return sample_of(self._trained[(microbatch * size + row) % len(self._trained)], self._train.seq_len)

    def validation_sample(self, number: int) -> Tokens:
        """Return a sample of a validation, shape [T + 1]. When its set has no more, no token counts."""
        size = self._train.microbatch_size
        microbatch, row = divmod(number, size)
        turn, kind = divmod(microbatch, self._train.scored_sets)
        is_ordinary = kind == SCORED_SETS - 1
        place = (turn * size + row) // (1 + is_ordinary)
        rows = self._sets[kind][place] if place < len(self._sets[kind]) else []
        return self._for_distillation(rows) if is_ordinary else sample_of(rows, self._train.seq_len)

    def _with_variants(self, rows: Sequence[Tokens]) -> list[Tokens]:
        """Return the rows of one answer, every second one with a varied question."""
        found = list(rows)
        wordings = len(set(map(id, rows)))
        for at in range(len(rows)) if len(rows) >= MIN_VARIED else ():
            passes, wording = divmod(at, wordings)
            if (passes + wording) % 2:
                variant = self._vary(rows[at], self._salt + at)
                found[at] = variant if len(variant) <= self._train.seq_len + 1 else rows[at]
        return found

    def _about_others(self, make: Callable[[Tokens, int], Tokens | None], rows: Sequence[Tokens]) -> list[Tokens]:
        """Return what `make` gives for these rows in turn, as far as it fits a sample."""
        count = max(MIN_SIMILAR, len(rows) // 2) if rows else 0
        made = (make(rows[at % len(rows)], self._salt + at) for at in range(count))
        return [row for row in made if row is not None and len(row) <= self._train.seq_len + 1]

    def _for_distillation(self, rows: Sequence[Tokens], *, is_similar: bool = False) -> Tokens:
        sample = sample_of(rows, self._train.seq_len)
        first = int(sample[1])
        sample[1] = ~(max(first, ~first) & ID_BITS | DISTILLED | (SYMMETRIC if is_similar else 0))
        return sample

    def _scored(self, rows: Sequence[Tokens], copies: int) -> list[list[Tokens]]:
        """Return the samples of one set of the validation, with as many of the first rows as they hold."""
        train = self._train
        count = train.validation_microbatches // train.scored_sets * train.microbatch_size // copies
        samples: list[list[Tokens]] = [[] for _ in range(count)]
        for row in rows:
            limit = (train.seq_len + 1 - len(row)) * self._packs
            if (sample := next((one for one in samples if sum(map(len, one)) <= limit), None)) is None:
                break
            sample.append(row)
        return samples

    def _shuffled(self, answers: Sequence[list[Tokens]], name: str) -> list[list[Tokens]]:
        return [answers[at] for at in np.argsort(self._uniform(len(answers), name), kind="stable")]

    def _spread(self, answers: Sequence[Sequence[Tokens]], name: str = "order") -> list[Tokens]:
        """Return all rows in an order in which those of each answer are spread evenly from the first to the last."""
        rows = list(chain.from_iterable(answers))
        parts = np.array([(at, len(one)) for one in answers for at in range(len(one))], np.float64).reshape(-1, 2)
        times = (parts[:, 0] + self._uniform(len(rows), name)) / parts[:, 1]
        return [rows[at] for at in np.argsort(times, kind="stable")]

    def _uniform(self, count: int, name: str) -> npt.NDArray[np.float64]:
        """A hash gives the same numbers with every version of NumPy, which its generators do not promise."""
        data = hashlib.shake_128(f"lesson {name} {self._train.seed}".encode()).digest(4 * count)
        return np.frombuffer(data, "<u4").astype(np.float64) * 2.0**-32


def _by_answer(rows: Sequence[Tokens]) -> list[list[Tokens]]:
    found: dict[bytes, list[Tokens]] = defaultdict(list)
    for row in rows:
        found[answer_of(row)].append(row)
    return list(found.values())


def _has_many_questions(wordings: Sequence[Tokens]) -> bool:
    """Whether the last one can be held out: there are enough others, and none is a copy of it."""
    copies = Counter(one.tobytes() for one in wordings)
    return len(copies) >= MIN_WORDINGS and copies[wordings[-1].tobytes()] == 1


def _repeated(wordings: Sequence[Tokens], answers: int) -> list[Tokens]:
    """Return the rows that teach one answer of a source that has this many."""
    repeats = min(TEXT_REPEATS if is_text(wordings[0]) else REPEATS, SOURCE_ROWS // answers)
    return [wordings[at % len(wordings)] for at in range(max(repeats, MIN_PASSES * len(wordings)))]


def _in_turns(answers: Sequence[Sequence[Tokens]], count: int) -> list[list[Tokens]]:
    """Return `count` rows, by answer. Each answer has about as many, in its different wordings."""
    numbers = (count // len(answers) + (at < count % len(answers)) for at in range(len(answers)))
    return [[one[at % len(one)] for at in range(number)] for one, number in zip(answers, numbers, strict=True)]
