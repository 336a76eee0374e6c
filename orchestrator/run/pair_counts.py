"""Decides at the start of a preference tuning how many pairs are scored, and says so."""

from __future__ import annotations

import json
from dataclasses import replace

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.started_model import ROSTER
from orchestrator.data.samples.source import DataDescription

FEW_HELD_OUT = 30
"""With fewer pairs, an accuracy is uncertain by more than about a tenth."""


def with_pairs(config: RunConfig, found: DataDescription | None) -> RunConfig:
    """Return the config with `train.pairs` and `train.held_out_pairs`. Raises ConfigError.

    They follow from the data that were `found`, unless a ticket or an invitation has them.
    """
    train = config.train
    if not train.has_pairs or not (config.site.starts_all or config.site.is_invited):
        return config
    if found is None:
        return _with_invited_pairs(config)
    pairs = min(found.train_windows // 2, train.pairs or max(1, train.steps * train.pairs_per_step))
    held_out = min(found.validation_windows, train.validation_microbatches * train.microbatch_size) // 2
    return replace(config, train=replace(train, pairs=pairs, held_out_pairs=held_out))


def _with_invited_pairs(config: RunConfig) -> RunConfig:
    try:
        pairs, held_out = map(int, json.loads((config.site.folder / ROSTER).read_bytes())["pairs"])
    except (OSError, ValueError, LookupError, TypeError):
        raise ConfigError(f"{config.site.folder} is no invitation to a run with train.objective=dpo.") from None
    return replace(config, train=replace(config.train, pairs=pairs, held_out_pairs=held_out))


def pair_lines(config: RunConfig) -> list[str]:
    """Return what a user should know before a preference tuning; nothing for another run."""
    train = config.train
    if not train.has_pairs:
        return []
    lines = [
        f"Preference tuning with beta {train.dpo_beta:g}. Before the first update, {train.scoring_length:,} more steps "
        f"let the reference score {train.pairs:,} pairs to train on and {train.held_out_pairs:,} to validate on."
    ]
    if train.validate_every and train.held_out_pairs < FEW_HELD_OUT:
        lines.append("The accuracy of so few pairs says little: raise train.validation_microbatches and data.holdout.")
    return lines
