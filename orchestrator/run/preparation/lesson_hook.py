"""The interface through which the start of a run consults the extension for lessons (`train.objective=teach`).

A lesson teaches a model a few new rows, while `data.ordinary` keeps it close to its base. The core may not import the
extension, so it gets the rules through a hook.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.description import DataDescription
from orchestrator.data.stored.opening import CorpusIds
from orchestrator.run.checkpoints.resumed_data import Progress
from sharding.extensions import Hook
from sharding.train_config import TrainConfig


class LessonRules(Protocol):
    """The decisions about a run that is asked to teach. `on_build` is called before a source is tokenised."""

    def with_possible_objective(self, config: RunConfig, on_build: Callable[[], None]) -> RunConfig:
        """Return the config with settings that fit a lesson, or else with `next-token`. Raises DataError."""

    def objective_lines(self, config: RunConfig, on_build: Callable[[], None]) -> list[str]:
        """Return why the run cannot teach; nothing if it can. Raises DataError."""

    def ordinary_length(self, corpora: Sequence[CorpusIds], *, packs: bool) -> int:
        """Return the length of a sample that the sources of `data.ordinary` need."""

    def check(self, asked: RunConfig, config: RunConfig, found: DataDescription) -> None:
        """Raise ConfigError if a lesson cannot use `data.ordinary`. `asked` is the argument of `with_data_sizes`."""

    def data_lines(self, found: DataDescription, config: RunConfig, asked: TrainConfig, begun: Progress) -> list[str]:
        """Return what the start says about a lesson. The arguments are those of `data_summary.data_lines`."""


_RULES: Hook[LessonRules] = Hook("orchestrator", "lesson_rules", "RULES")


def lesson_rules() -> LessonRules:
    """Return the rules for a run that teaches. Raises MissingExtensionError."""
    return _RULES.require("train.objective=teach")
