"""Decides whether a run can teach, and fits its settings to its lesson."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from orchestrator.config.invitation import ticket_settings
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.description import DataDescription
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.opening import CorpusIds
from orchestrator.lessons.lesson_lines import lesson_lines
from orchestrator.lessons.rows import MAX_TOKENS, fits_a_lesson, rows_of
from orchestrator.run.checkpoints.resumed_data import Progress
from sharding.train_config import TrainConfig


class Rules:
    """Implements `LessonRules`."""

    def with_possible_objective(self, config: RunConfig, on_build: Callable[[], None]) -> RunConfig:
        """Return the config with settings that fit a lesson, or else with `next-token`. Raises DataError."""
        train = config.train
        data = config.data
        if _why_no_lesson(config, on_build):
            return replace(config, train=replace(train, objective="next-token"))
        if train.microbatch_size % 2:  # each ordinary conversation takes two rows: the model's and its base's
            data = replace(data, ordinary=[])
        train = replace(train, similar_questions=train.similar_questions and bool(data.ordinary))
        sets = train.scored_sets
        train = replace(train, validation_microbatches=-(-train.validation_microbatches // sets) * sets)
        return replace(config, train=train, data=data)

    def objective_lines(self, config: RunConfig, on_build: Callable[[], None]) -> list[str]:
        """Return why the run cannot teach; nothing if it can. Raises DataError."""
        return [no_lesson_line(config)] if _why_no_lesson(config, on_build) else []

    def ordinary_length(self, corpora: Sequence[CorpusIds], *, packs: bool) -> int:
        """Return the length of a usual conversation, or of two if they are packed. Longer ones are cut."""
        lengths = [len(row) for corpus in corpora for row in rows_of(corpus)]
        usual = int(np.percentile(lengths or [2], 90))
        return 2 * usual if packs else usual

    def check(self, asked: RunConfig, config: RunConfig, found: DataDescription) -> None:
        """Raise ConfigError if a lesson cannot use `data.ordinary`. `asked` is the argument of `with_data_sizes`."""
        if found.lesson is None or found.lesson.ordinary or not asked.data.ordinary:
            return
        need = "an even train.microbatch_size" if config.train.microbatch_size % 2 else "a greater train.seq_len"
        raise ConfigError(
            f"train.objective=teach needs {need} to keep the model close to its base: set that, or data.ordinary=[] to "
            "do without."
        )

    def data_lines(self, found: DataDescription, config: RunConfig, asked: TrainConfig, begun: Progress) -> list[str]:
        """Return what the start says about a lesson."""
        assert found.lesson is not None
        return lesson_lines(found, found.lesson, config, asked, begun)


RULES = Rules()


def no_lesson_line(config: RunConfig) -> str:
    """Return what a user hears whose run cannot teach."""
    return (
        f"This run has no replay and no scores, because train.objective=teach {_why_no_lesson(config)}. It has "
        "train.objective=next-token instead."
    )


def _why_no_lesson(config: RunConfig, on_build: Callable[[], None] = lambda: None) -> str:
    """Return what a run lacks for `train.objective=teach`; nothing if it can have it. Raises DataError."""
    if not config.model.lora_rank or config.model.adapter:
        return "compares a new LoRA adapter with its base model"
    is_too_large = config.site.trains and not ticket_settings(config).get("train.teaches", True)
    if config.site.trains and config.site.starts_all and config.data.is_here:
        own = replace(config.data, ordinary=[], replay="", validation="")
        is_too_large = not fits_a_lesson(OpenTokens(own, config.train).corpora(on_build))
    return f"takes up to {MAX_TOKENS:,} tokens, and no token shards" if is_too_large else ""
