"""The defaults of a run to which a release up to 0.12.0 has invited.

A roster has no settings: each site reads them from its own config. So a site that repeats its command after an upgrade
has to fill in what that config leaves out as it did before, or the run's signed settings would no longer be its own.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

from orchestrator.migrations.stored_settings import omitted
from sharding.config import ModelConfig

DEFAULTS_VERSION = "defaults_version"
"""The entry that later rosters have."""
_CHANGED = (
    *("consensus.check_share", "layout.holders", "train.on_stage_lost"),
    *("averaging.flowing", "averaging.outer_lr", "optimizer.beta2", "checkpoint.interval", "train.validate_every"),
)
_TRANSFORM_WIDTH = 256


def is_former_roster(path: Path) -> bool:
    """Whether such a release has written this file. Whoever needs an unreadable one says what is wrong with it."""
    try:
        roster = json.loads(path.read_bytes())
    except (OSError, ValueError, RecursionError):
        return False
    return isinstance(roster, dict) and DEFAULTS_VERSION not in roster


def former_defaults(model: ModelConfig, profile: str, given: Collection[str]) -> dict[str, Any]:
    """Return the shared settings whose defaults have changed since, for a config that names the keys in `given`."""
    has_codec = any(key.startswith("codec.") and key != "codec.ratio" for key in given)
    is_wide_and_new = model.hidden_size >= _TRANSFORM_WIDTH and not model.is_pretrained
    codec = "transform" if profile == "wan" and is_wide_and_new and not has_codec else "quantized"
    return {key: omitted()[key] for key in _CHANGED} | {"codec.name": codec}
