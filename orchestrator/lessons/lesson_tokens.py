"""Opens the sources of a lesson as microbatches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from fractions import Fraction
from itertools import chain, islice

from orchestrator.data.config import DataConfig
from orchestrator.data.fingerprint import lesson_fingerprint, with_validation
from orchestrator.data.migrations.readings import earlier_lesson_fingerprint
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.places import SampleSpans
from orchestrator.data.samples.source import OpenTokens, check_mix
from orchestrator.data.stored.opening import CorpusIds
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenizer import Tokenizer
from orchestrator.lessons.lesson import Lesson
from orchestrator.lessons.question_noise import QuestionNoise
from orchestrator.lessons.rows import fitted, rows_of
from orchestrator.lessons.similar_questions import SimilarQuestions
from sharding.train_config import TrainConfig


def open_lesson(opener: OpenTokens, on_build: Callable[[], None]) -> LessonTokens:
    """Open the sources of a run that teaches. `on_build` is called before one is tokenised. Raises DataError."""
    data = opener.data
    train = opener.train
    corpora = opener.corpora(on_build)
    sources = [replace(source.unpacked(), holdout=0.0) for source, _ in data.sources()]
    parts = [(source.source, opener.open_source(source, FirstSample(), on_build)) for source in sources]
    check_mix([(name, tokens.corpus) for name, tokens in parts])
    lesson = _lesson(corpora, data, train, parts[0][1].corpus.tokenizer)
    return LessonTokens(parts, lesson, train, opener.begin, _fingerprint(corpora, data, train))


def _lesson(corpora: Sequence[CorpusIds], data: DataConfig, train: TrainConfig, tokenizer: Tokenizer) -> Lesson:
    """Return the lesson of `OpenTokens.corpora`, with reworded questions, and similar ones if the settings ask."""
    rows = (fitted(rows_of(corpus), train.seq_len) for corpus in corpora)
    new = list(islice(rows, len(data.sources())))
    ordinary = list(chain.from_iterable(islice(rows, len(data.ordinary))))
    earlier = next(rows) if data.replay else []
    tested = next(rows, ())
    taught = [*chain.from_iterable(new), *earlier]
    noise = QuestionNoise(tokenizer, ordinary, taught)
    similar = SimilarQuestions(tokenizer, noise, ordinary, taught) if train.similar_questions else None
    return Lesson(new, earlier, ordinary, train, packs=data.packing, tested=tested, vary=noise.varied, similar=similar)


def _fingerprint(corpora: Sequence[CorpusIds], data: DataConfig, train: TrainConfig) -> str:
    sets = len(data.sources()), len(data.ordinary), bool(data.replay)
    layout = f"{sets} {train.seq_len} {data.packing}{' similar' if train.similar_questions else ''}"
    hashes = [corpus.record.fingerprint for corpus in corpora]
    if begun := earlier_lesson_fingerprint(data, hashes, layout):
        return begun
    if data.validation:
        return with_validation(lesson_fingerprint(hashes[:-1], layout), hashes[-1])
    return lesson_fingerprint(hashes, layout)


class LessonTokens(MixedTokens):
    """Implements `TokenSource` for `train.objective=teach`. Its `sources` are the new ones, without repeats."""

    def __init__(
        self,
        parts: Sequence[tuple[str, CorpusTokens]],
        lesson: Lesson,
        train: TrainConfig,
        begin: FirstSample,
        fingerprint: str,
    ) -> None:
        trained = [max(1, one.trained) for one in lesson.plan.new]
        shared = zip(parts, trained, strict=True)
        super().__init__([(name, Fraction(rows, sum(trained)), one) for (name, one), rows in shared], train, begin)
        self.lesson = lesson
        self.fingerprint = fingerprint
        self.every_token_counts = False
        self.description = replace(self.description, lesson=lesson.plan)

    def padding_share(self) -> float:
        """Return the share of padding in the lesson's own rows."""
        return self.lesson.padding_share()

    def train_sample(self, number: int) -> Tokens:
        """Return a sample to train on, shape [T + 1]. A run that resumes may have another size of microbatches."""
        return self.lesson.train_sample(number - self._begin.sample % self._train.microbatch_size)

    def validation_sample(self, number: int) -> Tokens:
        """Return a sample that is scored, shape [T + 1]."""
        return self.lesson.validation_sample(number)

    def spans(self, number: int, *, held_out: bool) -> SampleSpans | None:
        """Return None, since a lesson makes rows of its own."""
        return None
