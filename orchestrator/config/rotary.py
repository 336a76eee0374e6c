"""Completes and checks the settings that stretch rotary positions."""

from __future__ import annotations

import contextlib
from dataclasses import replace

import yaml

from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.config.given import Given
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.config import ModelConfig

FROM_A_LENGTH = ("yarn", "llama3")


def with_stretched_positions(config: RunConfig, given: Given) -> RunConfig:
    """Return the config with the length from which its scaling stretches. Raises ConfigError."""
    model = config.model
    if config.mesh.has_ticket or config.data.fingerprint or model.pretrained_hash:  # those of a run that has begun
        return config
    if model.rope_factor != 1 and model.rope_scaling == "none" and "model.rope_scaling" not in given:
        raise ConfigError(f"model.rope_factor={model.rope_factor:g} needs model.rope_scaling, such as yarn or linear.")
    if given.get("model.rope_scaling") not in FROM_A_LENGTH or "model.rope_original_positions" in given:
        return config
    return replace(config, model=replace(model, rope_original_positions=_trained_length(config)))


def _trained_length(config: RunConfig) -> int:
    """A run that is stretched already keeps its value."""
    if config.checkpoint.resume:
        with contextlib.suppress(ValueError, LookupError, TypeError, yaml.YAMLError):  # the store may be new
            saved = yaml.safe_load(newest_good(Store.open(config.checkpoint.resume))[0].config)
            if saved["model"].get("rope_scaling") in FROM_A_LENGTH:
                return int(saved["model"].get("rope_original_positions", ModelConfig.rope_original_positions))
            return max(config.model.max_positions, int(saved["train"]["seq_len"]))
    return config.model.rope_original_positions
