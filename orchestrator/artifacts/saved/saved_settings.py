"""Reads the settings of the run that wrote a checkpoint."""

from __future__ import annotations

import copy
from functools import lru_cache
from typing import Any

from omegaconf import OmegaConf

from checkpoint.format.manifest import Manifest
from orchestrator.artifacts.migrations import format_1
from orchestrator.config.settings import config_fields
from orchestrator.migrations.stored_settings import completed_sections

Settings = dict[str, dict[str, Any]]
"""Section -> setting -> value."""


def saved_settings(manifest: Manifest) -> Settings:
    """Return the settings of the run that wrote a checkpoint, by today's names, if they can be read."""
    parsed = copy.deepcopy(_parsed(manifest.config))
    sections = parsed if isinstance(parsed, dict) else {}
    stored = {str(name): values for name, values in sections.items() if isinstance(values, dict)}
    return completed_sections(format_1.with_meant_settings(manifest, stored)) if stored else {}


def saved_values(manifest: Manifest) -> dict[str, Any]:
    """Return the settings of a checkpoint that this release still has, by key."""
    saved = saved_settings(manifest)
    by_key = {f"{section}.{name}": value for section, values in saved.items() for name, value in values.items()}
    return {key: value for key, value in by_key.items() if key in config_fields()}


@lru_cache(maxsize=16)
def _parsed(config: str) -> object:
    try:
        return OmegaConf.to_container(OmegaConf.create(config))
    except Exception:  # neither yaml nor omegaconf has a common exception
        return None
