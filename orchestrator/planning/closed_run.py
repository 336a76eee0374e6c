"""The same training without contributors, and the settings that make one config of another."""

from __future__ import annotations

import dataclasses
import json
import math
from dataclasses import replace

from orchestrator.config.public import PublicConfig
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.worth.reached_loss import step_tokens


def without_contributors(config: RunConfig) -> RunConfig:
    """Return the config of a closed run, which leaves its cut into stages open."""
    layout = replace(config.layout, reserved_stages=[], layers_per_stage=[])
    return replace(config, layout=layout, public=PublicConfig())


def with_steps(config: RunConfig, tokens: float) -> RunConfig:
    """Return the config with the steps for this many tokens. A fixed start of the decay keeps its share of them."""
    train = config.train
    optimizer = config.optimizer
    steps = math.ceil(tokens / step_tokens(config))
    if optimizer.decay_start is not None:
        optimizer = replace(optimizer, decay_start=optimizer.decay_start * steps // max(1, train.steps))
    return replace(config, train=replace(train, steps=steps), optimizer=optimizer)


def differing_settings(config: RunConfig, other: RunConfig) -> dict[str, str]:
    """Return the values of `other` that differ from the config's, by key, as a command line has them."""
    found = {}
    theirs = dataclasses.asdict(other)
    for section, values in dataclasses.asdict(config).items():
        if not isinstance(values, dict) or section not in RunConfig.__dataclass_fields__:
            continue
        for name, value in theirs[section].items():
            if value != values[name]:
                text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":")).removesuffix(".0")
                found[f"{section}.{name}"] = text
    return found
