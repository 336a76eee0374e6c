"""Puts a lesson together. Only a run that teaches imports this file."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain

from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenizer import Tokenizer
from orchestrator.lessons.lesson import Lesson
from orchestrator.lessons.question_noise import QuestionNoise
from orchestrator.lessons.similar_questions import SimilarQuestions
from sharding.train_config import TrainConfig


def make_lesson(
    new: Sequence[Sequence[Tokens]],
    earlier: Sequence[Tokens],
    ordinary: Sequence[Tokens],
    train: TrainConfig,
    *,
    tokenizer: Tokenizer,
    packs: bool,
    tested: Sequence[Tokens],
) -> Lesson:
    """Return the `Lesson` of these rows, with reworded questions, and similar ones if the settings ask for them."""
    taught = [*chain.from_iterable(new), *earlier]
    noise = QuestionNoise(tokenizer, ordinary, taught)
    similar = SimilarQuestions(tokenizer, noise, ordinary, taught) if train.similar_questions else None
    return Lesson(new, earlier, ordinary, train, packs=packs, tested=tested, vary=noise.varied, similar=similar)
