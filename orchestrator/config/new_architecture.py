"""Derives the settings of a new, untrained model from the transformers `config.json` that `model.config` names.

`loading.load` calls `with_architecture`, the counterpart of `pretrained.with_pretrained`. If the tokenizer is to decide
the vocabulary, its size stays 0 until the data are read and `with_vocabulary` is called.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

from orchestrator.config.given import Given
from orchestrator.config.pretrained import generic_defaults
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.validation import typed
from orchestrator.environment.installation.run_configs import EXPERTS
from sharding.architecture import parse_architecture
from sharding.config import ModelConfig
from sharding.pretrained.config_source import ConfigSource, config_source
from sharding.pretrained.model_settings import new_model_settings

EXAMPLES = {"example:experts_30b": EXPERTS}
CHANGEABLE = ("vocab_size", "pad_token_id", "max_positions")
"""The settings in which the user's value may differ from that of the config.json."""


def with_architecture(config: RunConfig, given: Given) -> RunConfig:
    """Return the config of the settings `given`, with those of `model.config`. Raises ConfigError.

    The settings of a run that has begun, as in a ticket, are complete, so its machines need no file. A resume may have
    only the checkpoint's `model.architecture`, which is then checked with this machine's transformers.
    """
    model = config.model
    if model.architecture and model.transformers_version:
        return config
    for name in ("pretrained", "adapter", "block", "preset"):
        if (value := getattr(model, name)) != getattr(ModelConfig, name):
            raise ConfigError(f"model.config and model.{name}={value} both say what the model is. Leave one out.")
    source = _source(model)
    defaults: Given = {}
    if source.has_tokenizer and given.get("data.tokenizer", model.config) == model.config:
        defaults = {"data.tokenizer": model.config, "data.tokenizer_revision": source.revision}
    from_json = _settings(model, source.content, model.vocab_size)
    if not model.vocab_size and ("model.vocab_size" in given or not source.names_vocabulary):
        from_json["vocab_size"] = 0  # see `with_vocabulary`
    for name, value in from_json.items():
        if f"model.{name}" in given and getattr(model, name) != value and name not in (*CHANGEABLE, "architecture"):
            raise ConfigError(
                f"model.{name}={getattr(model, name)}, but model.config={model.config} gives {value}. Leave it out, "
                "and change the config.json instead."
            )
    defaults |= generic_defaults(from_json["architecture"], config, given)
    decided = {f"model.{name}": value for name, value in from_json.items()}
    decided["model.max_positions"] = max(model.max_positions, from_json["max_positions"])
    return typed(defaults | given | decided | {"model.revision": source.revision})


def with_vocabulary(model: ModelConfig, vocab_size: int) -> ModelConfig:
    """Return the model with the vocabulary that the data have decided. Raises ConfigError."""
    generic = model.generic
    if generic is None or model.is_pretrained or generic.tables[0].shape[0] == vocab_size:
        return dataclasses.replace(model, vocab_size=vocab_size)
    settings = _settings(model, generic.config, vocab_size)
    settings["max_positions"] = model.max_positions
    return dataclasses.replace(model, **settings)


def _source(model: ModelConfig) -> ConfigSource:
    try:
        if model.architecture:
            return ConfigSource(parse_architecture(model.architecture).config, model.revision)
        return config_source(str(EXAMPLES.get(model.config, model.config)), model.revision)
    except ValueError as error:
        raise ConfigError(f"model.config: {error}") from None


def _settings(model: ModelConfig, content: Mapping[str, Any], vocab_size: int) -> dict[str, Any]:
    try:
        return new_model_settings(model.config, content, vocab_size, model.pad_token_id)
    except ValueError as error:
        raise ConfigError(f"model.config: {error}") from None
