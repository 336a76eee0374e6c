"""The settings of `tessera quickstart`: the shipped config, the user's changes, and the kill and the join."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from orchestrator.artifacts.saved.choice import MODELS
from orchestrator.config.entry_changes import EntryChanges
from orchestrator.config.loading import given_keys, load
from orchestrator.config.resolution import resolved_early
from orchestrator.config.run_config import RunConfig
from orchestrator.config.sources import from_arguments
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.participants.names import run_name

CONFIG = RUN_CONFIGS / "tiny_english.yaml"
MIN_STEPS = 8
"""A shorter run has no kill and no join."""
MIN_PEERS = 3
"""With fewer, the survivors of a kill would have no quorum."""
_SAME_TRAINING = ("run_id", "telemetry.", "emulate.", "mesh.", "ray.", "limits.", "layout.", "faults", "churn")
"""The beginnings of the settings that change nothing of what is learned."""
_ALSO_SAME = frozenset({"checkpoint.url", "checkpoint.interval", "data.cache", "train.validate_every"})


@dataclass(frozen=True)
class Quickstart:
    """One run of the command. Its bounds were measured for the shipped training, and say nothing about another."""

    config: RunConfig
    has_loss_bound: bool
    """Whether it trains the first steps of the shipped config, in which rounding errors stay small."""
    has_word_bound: bool
    """Whether it trains all of them."""


def load_quickstart(files: Sequence[str], settings: Sequence[str]) -> Quickstart:
    """Return the run for the user's config files and settings. Raises ConfigError."""
    given = given_keys(files, settings)
    shipped = yaml.safe_load(CONFIG.read_text())
    config = load(files, settings, defaults=_defaults(shipped, given, _layers_needed(settings)))
    config = dataclasses.replace(config, run_id=config.run_id or run_name())
    if not given & {"faults", "churn"}:
        config = dataclasses.replace(config, churn=_kill_and_join(config))
    if not config.checkpoint.url and "run_id" not in given:
        # In the usual folder, it would continue an interrupted quickstart, whose kill is over.
        url = str(Path(config.telemetry.output, MODELS, config.run_id))
        config = dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, url=url))
    changed = {key for key in given - _ALSO_SAME if not key.startswith(_SAME_TRAINING)}
    has_loss_bound = changed <= {"train.steps"} and config.train.steps <= shipped["train"]["steps"]
    return Quickstart(config, has_loss_bound, has_loss_bound and config.train.steps == shipped["train"]["steps"])


def _layers_needed(settings: Sequence[str]) -> int:
    """Return the fewest layers with which the layout on the command line is possible. `load` judges wrong values."""
    given = from_arguments(settings)
    values = resolved_early({key: one for key, one in given.items() if not isinstance(one, EntryChanges)})
    for numbers in (values.get("layout.layers_per_stage"), [values.get("layout.stages")]):
        if isinstance(numbers, list) and numbers and all(str(number).isdecimal() for number in numbers):
            return sum(map(int, numbers))
    return 0


def _defaults(shipped: dict[str, dict[str, Any]], given: frozenset[str], layers: int) -> dict[str, Any]:
    """Return the shipped settings, without those that would defeat the user's choice of a model or of data."""
    values = {f"{section}.{name}": value for section, names in shipped.items() for name, value in names.items()}
    values["model.num_layers"] = max(values["model.num_layers"], layers)
    dropped: tuple[str, ...] = ()
    if given & {"model.preset", "model.pretrained"}:
        dropped += ("model.", "optimizer.", "local.")
    if given & {"model.pretrained", "data.tokenizer"}:
        dropped += ("data.tokenizer", "data.vocab_size")
    if "data.mix" in given:
        dropped += ("data.source",)
    return {key: value for key, value in values.items() if not key.startswith(dropped)}


def _kill_and_join(config: RunConfig) -> list[str]:
    """Return the churn of the story, if the run can survive it."""
    layout = config.layout
    if config.train.steps < MIN_STEPS or layout.replicas < 2 or layout.founders < MIN_PEERS:
        return []
    if not config.site.starts_all:
        return []
    killed_at = config.train.steps // 4
    return [f"remove stage-{layout.stages - 1}/1 at step {killed_at}", f"join at step {killed_at + 2}"]
