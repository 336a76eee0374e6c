"""Builds a `StepSetup` from flat keywords, so that a test names only the settings that it is about."""

from dataclasses import replace
from typing import Any

from actors.steps.shared.setup import StepSetup

SETTINGS = {
    "stages": ("layout", "stages"),
    "max_share": ("layout", "max_model_share"),
    "rebalance": ("layout", "rebalance"),
    "num_microbatches": ("train", "num_microbatches"),
    "validate_every": ("train", "validate_every"),
    "validation_microbatches": ("train", "validation_microbatches"),
    "schedule": ("train", "schedule"),
    "snapshot_interval": ("train", "local_snapshot_interval"),
    "on_stage_lost": ("train", "on_stage_lost"),
    "max_grad_norm": ("optimizer", "max_grad_norm"),
    "liars": ("consensus", "liars"),
}
"""The keywords that are no fields of a setup, with the section and the setting that each one stands for."""


def new_setup(**values: Any) -> StepSetup:
    """Return the setup with these fields and `SETTINGS`."""
    return _with_settings(StepSetup(**_fields(values)), values)


def changed_setup(setup: StepSetup, **changes: Any) -> StepSetup:
    """Return a copy with other fields and `SETTINGS`."""
    return _with_settings(replace(setup, **_fields(changes)), changes)


def _fields(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if name not in SETTINGS}


def _with_settings(setup: StepSetup, values: dict[str, Any]) -> StepSetup:
    for name, (section, setting) in SETTINGS.items():
        if name in values:
            setup = replace(setup, **{section: replace(getattr(setup, section), **{setting: values[name]})})
    return setup
