"""Infers which settings of an old checkpoint came from the model's config.json, since old releases did not record it.

A resume reads these from the config.json again, and does not inherit their stored values.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sharding.architecture import BALANCE_WEIGHTS, USUAL_BALANCE, config_value, parse_architecture


def left_to_model(stored: Mapping[str, Any]) -> list[str]:
    """Return `checkpoint.from_model` of stored settings, by keys. Raises ValueError.

    Without the record, these are the two that those releases could take wrongly from a config. The others stay.
    """
    if (recorded := stored.get("checkpoint.from_model")) is not None:
        return list(recorded)
    if not stored.get("model.architecture"):
        return []
    architecture = parse_architecture(stored["model.architecture"])
    keys = []
    weight = config_value(architecture.config, *BALANCE_WEIGHTS)
    if not architecture.has_balancing_bias and weight != USUAL_BALANCE and stored["model.expert_balance"] == weight:
        keys.append("model.expert_balance")
    if not stored["model.pretrained_hash"] and stored["data.tokenizer"] not in ("bytes", "bpe"):
        keys.append("model.pad_token_id")
    return keys
