"""Recovers a pretrained model's sizes and hashes on a machine that cannot reach the model's files.

A site that was invited to a run finds them in the invitation's *roster*, the list of the run's first participants. A
resumed full fine-tuning finds them in its checkpoint. `pretrained.py` uses these in place of the files.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import yaml

from checkpoint.catalog import newest_good
from checkpoint.storage.store import Store
from orchestrator.config.given import Given
from orchestrator.config.invitation import ticket_settings
from orchestrator.config.run_config import RunConfig
from sharding.config import NO_OWN_BLOCK, ModelConfig

CHOSEN = (
    "preset",
    "implementation",
    "dtype",
    "frozen",
    "pretrained",
    "config",
    "lora_rank",
    "lora_alpha",
    "lora_dropout",
    "dropout",
    "adapter",
    "lora_targets",
    "mask_documents",
    "separator_id",
    "train_routers",
    "expert_balance",
    *NO_OWN_BLOCK,
)
"""Settings that do not follow from the model's files."""


def pretrained_settings(model: ModelConfig) -> Given:
    """Return what a roster says about a pretrained model: sizes and hashes, and never where it is."""
    return _decided(dataclasses.asdict(model)) if model.is_pretrained else {}


def invited_model(config: RunConfig) -> Given:
    """Return the settings of the model in the config's invitation; none if it has none."""
    settings = ticket_settings(config)
    invited = {key: settings[key] for key in _decided({}) if key in settings}
    if not invited:
        return {}
    return invited | {"model.revision": invited.get("model.revision") or config.model.revision}


def resumed_model(config: RunConfig) -> Given:
    """Return the settings of the model in the checkpoint that a run resumes, if that has all of the model's weights.

    A checkpoint of LoRA does not. The checkpoint's run must have started from a model of the same name. If that run
    used the model's own tokenizer, `data.tokenizer` is set to the store of the checkpoint.
    """
    if not config.checkpoint.resume or config.model.lora_rank:
        return {}
    try:
        saved = yaml.safe_load(newest_good(Store.open(config.checkpoint.resume))[0].config)
        model = saved["model"]
        tokenizer = saved["data"]["tokenizer"]
        if model["lora_rank"] or Path(model["pretrained"]).name != Path(config.model.pretrained).name:
            return {}
    except ValueError, LookupError, TypeError, yaml.YAMLError:  # the user is told why the model is missing
        return {}
    return _decided(model) | ({"data.tokenizer": config.checkpoint.resume} if tokenizer == model["pretrained"] else {})


def _decided(model: dict[str, Any]) -> Given:
    """Return, by key, the settings that a model's files decide, with defaults for those that `model` lacks."""
    defaults = dataclasses.asdict(ModelConfig())
    return {f"model.{name}": model.get(name, value) for name, value in defaults.items() if name not in CHOSEN}
