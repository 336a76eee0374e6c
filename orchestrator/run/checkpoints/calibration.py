"""Whether a run that resumes can use the calibration of its checkpoint's codec, or calibrates again."""

from __future__ import annotations

import dataclasses

from pydantic import TypeAdapter

from checkpoint.format.manifest import Manifest
from orchestrator.artifacts.saved.changed_settings import has_same_training_samples, saved_settings
from orchestrator.config.run_config import RunConfig
from sharding.codecs.preparation import calibration_length, is_calibrated
from sharding.plan.partition import partition


def saved_run(manifest: Manifest) -> RunConfig:
    """Return the sections of a checkpoint's run that decide its steps; the defaults for a run from scratch."""
    saved = saved_settings(manifest)
    config = RunConfig()
    has_scored = any(saved.get("train", {}).get(name) for name in ("pairs", "scoring_steps"))
    if not (has_scored or any(saved.get("model", {}).get(name) for name in ("pretrained", "pretrained_hash"))):
        return config
    names = ("model", "train", "layout", "codec")
    return dataclasses.replace(
        config, **{name: TypeAdapter(type(getattr(config, name))).validate_python(saved[name]) for name in names}
    )


def with_calibration(config: RunConfig, manifest: Manifest) -> RunConfig:
    """Return the config with the steps that have calibrated before a checkpoint, and those that will after it.

    New boundaries have no calibration, and one from other data can cost much more than none.
    """
    before = saved_run(manifest)
    commit = manifest.id.commit
    steps = [step for step in before.codec_steps.calibrating if step < commit]
    if layers := _calibrated_layers(config):
        if layers <= _calibrated_layers(before) and has_same_training_samples(manifest, config):
            steps = list(before.codec_steps.calibrating)
        else:
            steps += range(commit, commit + calibration_length(config.codec, config.model, config.train))
    return dataclasses.replace(config, codec=dataclasses.replace(config.codec, calibration_steps=steps))


def _calibrated_layers(config: RunConfig) -> set[int]:
    """Return the layers before which there is a boundary with a calibration."""
    model = config.model
    layout = config.layout
    numbers = [number for number in range(layout.stages - 1) if is_calibrated(config.codec.at(number), model)]
    return {partition(model, layout.stages, layout.layers_per_stage)[number].last_layer for number in numbers}
