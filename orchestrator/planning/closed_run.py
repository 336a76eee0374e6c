"""The same training without contributors, and the settings that make one config of another."""

from __future__ import annotations

import json
import math
import shlex
from dataclasses import replace

from orchestrator.config.inherited import plain_settings
from orchestrator.config.public import PublicConfig
from orchestrator.config.run_config import RunConfig
from orchestrator.config.settings import user_settings
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.layouts.forecasts import PlannedLayout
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


def with_layout(config: RunConfig, planned: PlannedLayout) -> RunConfig:
    """Return the config that starts a closed run in this layout."""
    layout = planned.layout
    places = replace(
        config.layout, stages=layout.stages, replicas=layout.replicas, layers_per_stage=list(layout.layers)
    )
    return replace(config, layout=places, train=layout.applied_to(config.train), local=planned.local or config.local)


def layout_settings(config: RunConfig, other: RunConfig) -> str:
    """Return the arguments that make a config into another one. What the data decides of the model is left out."""
    settings = differing_settings(*(replace(one, model=sized_model(one)) for one in (config, other)))
    return " ".join(f"{key}={value}" for key, value in settings.items())


def _argument(value: object) -> str:
    """Return a value as one word of a shell's command line."""
    if isinstance(value, str):
        return value
    if isinstance(value, list) and any(isinstance(entry, dict) for entry in value):
        entries = [{name: own for name, own in entry.items() if own is not None} for entry in value]
        return shlex.quote(json.dumps(entries, separators=(",", ":")))
    return json.dumps(value, separators=(",", ":")).removesuffix(".0")


def differing_settings(config: RunConfig, other: RunConfig) -> dict[str, str]:
    """Return the values of `other` that differ from the config's, by key, as a command line has them."""
    ours = plain_settings(config)
    theirs = {key: value for key, value in plain_settings(other).items() if "." in key and key in user_settings()}
    return {key: _argument(value) for key, value in theirs.items() if value != ours[key]}
