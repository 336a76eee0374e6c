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
"""Prefixes of the settings that do not change what the model learns, so that the bounds still apply."""
_ALSO_SAME = frozenset({"checkpoint.url", "checkpoint.interval", "data.cache", "train.validate_every"})


@dataclass(frozen=True)
class Quickstart:
    """The config of one quickstart, and which pass/fail thresholds (*bounds*) apply to it.

    The bounds in `quickstart_findings.py` were measured for the shipped config, and say nothing about another.
    """

    config: RunConfig
    has_loss_bound: bool
    """Whether the losses must match one process's: it trains at most the shipped steps, where rounding stays small."""
    has_word_bound: bool
    """Whether the model must write mostly real words: it trains all steps of the shipped config."""


def load_quickstart(files: Sequence[str], settings: Sequence[str]) -> Quickstart:
    """Return the run for the user's config files and settings. Raises ConfigError."""
    user_keys = given_keys(files, settings)
    shipped = yaml.safe_load(CONFIG.read_text())
    config = load(files, settings, defaults=_defaults(shipped, user_keys, _layers_needed(settings)))
    config = dataclasses.replace(config, run_id=config.run_id or run_name())
    if not user_keys & {"faults", "churn"}:
        config = dataclasses.replace(config, churn=_kill_and_join(config))
    if not config.checkpoint.url and "run_id" not in user_keys:
        # Use a new store. In the usual one, the run would resume an interrupted quickstart, whose kill is over.
        url = str(Path(config.telemetry.output, MODELS, config.run_id))
        config = dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, url=url))
    changed = {key for key in user_keys - _ALSO_SAME if not key.startswith(_SAME_TRAINING)}
    has_loss_bound = changed <= {"train.steps"} and config.train.steps <= shipped["train"]["steps"]
    return Quickstart(config, has_loss_bound, has_loss_bound and config.train.steps == shipped["train"]["steps"])


def _layers_needed(settings: Sequence[str]) -> int:
    """Return the fewest layers with which the layout on the command line is possible. `load` judges wrong values."""
    user_values = from_arguments(settings)
    values = resolved_early({key: value for key, value in user_values.items() if not isinstance(value, EntryChanges)})
    for numbers in (values.get("layout.layers_per_stage"), [values.get("layout.stages")]):
        if isinstance(numbers, list) and numbers and all(str(number).isdecimal() for number in numbers):
            return sum(map(int, numbers))
    return 0


def _defaults(shipped: dict[str, dict[str, Any]], user_keys: frozenset[str], layers: int) -> dict[str, Any]:
    """Return the shipped settings, without those that would defeat the user's choice of a model or of data."""
    values = {f"{section}.{name}": value for section, names in shipped.items() for name, value in names.items()}
    values["model.num_layers"] = max(values["model.num_layers"], layers)
    dropped: tuple[str, ...] = ()
    if user_keys & {"model.preset", "model.pretrained"}:
        dropped += ("model.", "optimizer.", "local.")
    if user_keys & {"model.pretrained", "data.tokenizer"}:
        dropped += ("data.tokenizer", "data.vocab_size")
    if "data.mix" in user_keys:
        dropped += ("data.source",)
    return {key: value for key, value in values.items() if not key.startswith(dropped)}


def _kill_and_join(config: RunConfig) -> list[str]:
    """Schedule a kill after a quarter of the steps, and a join two steps later, if the run can survive that."""
    layout = config.layout
    if config.train.steps < MIN_STEPS or layout.replicas < 2 or layout.founders < MIN_PEERS:
        return []
    if not config.site.starts_all:
        return []
    killed_at = config.train.steps // 4
    return [f"remove stage-{layout.stages - 1}/1 at step {killed_at}", f"join at step {killed_at + 2}"]
