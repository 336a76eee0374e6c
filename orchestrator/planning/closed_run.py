"""The same training without contributors, and the settings that make one config of another."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import replace

from orchestrator.config.public import PublicConfig
from orchestrator.config.run_config import RunConfig


def without_contributors(config: RunConfig) -> RunConfig:
    """Return the config of a closed run, which leaves its cut into stages open."""
    layout = replace(config.layout, reserved_stages=[], layers_per_stage=[])
    return replace(config, layout=layout, public=PublicConfig())


def differing_settings(config: RunConfig, other: RunConfig) -> dict[str, str]:
    """Return the values of `other` that differ from the config's, by key, as a command line has them."""
    found = {}
    theirs = dataclasses.asdict(other)
    for section, values in dataclasses.asdict(config).items():
        if not isinstance(values, dict):
            continue
        for name, value in theirs[section].items():
            if value != values[name]:
                text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":")).removesuffix(".0")
                found[f"{section}.{name}"] = text
    return found
