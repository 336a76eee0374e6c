"""Estimates the size of a model's vocabulary, for code that needs the model's size before the corpus is read."""

from __future__ import annotations

import dataclasses

from orchestrator.config.run_config import RunConfig
from sharding.config import ModelConfig
from sharding.plan.presets import PRESETS

BYTE_IDS = 256
"""Token ids of the byte tokenizer."""
SUBWORD_IDS = 32_000
"""Token ids of a tokenizer.json, if neither the config nor the preset says how many."""


def sized_model(config: RunConfig) -> ModelConfig:
    """Return the model with a vocabulary size: the real one is only known when the corpus has been read."""
    model = config.model
    if model.vocab_size:
        return model
    of_preset = PRESETS[config.model.preset].get("vocab_size")
    subword_ids = of_preset if isinstance(of_preset, int) and of_preset else SUBWORD_IDS
    assumed = {"bytes": BYTE_IDS, "bpe": config.data.vocab_size}.get(config.data.tokenizer, subword_ids)
    return dataclasses.replace(model, vocab_size=assumed)
