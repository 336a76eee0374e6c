"""Completes and checks the settings that stretch rotary position embeddings (RoPE) to a longer context.

The scalings in `FROM_A_LENGTH` need `model.rope_original_positions`, the length that the model was trained with. If the
user leaves it out, it is read from the checkpoint that the run resumes.
"""

from __future__ import annotations

import contextlib
from dataclasses import replace
from typing import Any

import yaml

from checkpoint.catalog import newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.given import Given
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.config import ModelConfig

FROM_A_LENGTH = ("yarn", "llama3")


def with_stretched_positions(config: RunConfig, given: Given) -> RunConfig:
    """Return the config with `model.rope_original_positions`, if its scaling needs that. Raises ConfigError."""
    model = config.model
    if config.mesh.has_ticket or model.pretrained_hash:  # the run has begun, so its settings are complete
        return config
    is_unused = model.rope_factor != 1 and model.rope_scaling == "none" and "model.rope_scaling" not in given
    # A factor without a scaling has no effect. Refuse it, unless the run or the resumed checkpoint has begun that way.
    if is_unused and not (config.data.fingerprint or _has_begun_so(config)):
        raise ConfigError(f"model.rope_factor={model.rope_factor:g} needs model.rope_scaling, such as yarn or linear.")
    if given.get("model.rope_scaling") not in FROM_A_LENGTH or "model.rope_original_positions" in given:
        return config
    return replace(config, model=replace(model, rope_original_positions=_trained_length(config)))


def _has_begun_so(config: RunConfig) -> bool:
    """Return whether the resumed checkpoint already had this `rope_factor` without a scaling."""
    saved, _ = _resumed(config.checkpoint)
    return (saved.get("rope_scaling"), saved.get("rope_factor")) == ("none", config.model.rope_factor)


def _trained_length(config: RunConfig) -> int:
    """Return the context length that the model was trained with. A run that is stretched already keeps its value."""
    saved, length = _resumed(config.checkpoint)
    if not length:
        return config.model.rope_original_positions
    if saved.get("rope_scaling") in FROM_A_LENGTH:
        return int(saved.get("rope_original_positions", ModelConfig.rope_original_positions))
    return max(config.model.max_positions, int(saved.get("max_positions", 0)), length)


def _resumed(settings: CheckpointConfig) -> tuple[dict[str, Any], int]:
    """Return the section `model` and the length of the rows in the checkpoint that a run resumes, if it has one."""

    def is_other(id: CheckpointId) -> bool:
        return settings.resume_commit not in (None, id.commit) or settings.resume_timeline not in (None, id.timeline)

    if settings.resume:
        with contextlib.suppress(ValueError, LookupError, TypeError, yaml.YAMLError):  # the store may be new
            saved = yaml.safe_load(newest_good(Store.open(settings.resume), skip=is_other)[0].config)
            return dict(saved["model"]), int(saved["train"]["seq_len"])
    return {}, 0
