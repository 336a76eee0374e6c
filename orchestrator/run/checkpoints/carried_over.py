"""What a resumed run takes over, so that its samples and losses continue those before its checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from checkpoint.format.manifest import OPEN, Manifest
from orchestrator.artifacts.saved.best import other_context
from orchestrator.artifacts.saved.changed_settings import (
    changed_settings,
    has_earlier_invitation,
    has_other_validation,
    has_same_training_samples,
    saved_holdout,
    saved_settings,
    validation_of,
    with_saved_rows,
)
from orchestrator.config.checks import check
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.samples.splitting import shard_splits


def with_earlier_validation(config: RunConfig, manifest: Manifest) -> RunConfig:
    """Return the config that validates on the samples of a checkpoint's run, whatever its microbatches and its seed.

    A user who changes `train.validation_microbatches` asks for another number of them. Raises DataError.
    """
    asked = config.train.validation_choice[0]
    train = replace(config.train, validation_microbatches=asked, earlier_validation="")
    config = replace(config, train=train)
    saved = saved_settings(manifest)
    if not (saved and config.site.trains and train.objective == "next-token" and train.validate_every):
        return config
    if has_earlier_invitation(config):
        return config
    microbatches, size, seed = validation_of(saved["train"]).validation_choice
    if asked != microbatches:
        if train.validation_samples != microbatches * size:
            return config
        microbatches = asked
        size = train.microbatch_size
    if (microbatches, size, seed) == train.validation_choice or not has_same_training_samples(manifest, config):
        return config
    needed = -(-microbatches * size // train.microbatch_size)
    train = replace(train, validation_microbatches=needed, earlier_validation=f"{microbatches}x{size}@{seed}")
    try:
        check(replace(config, train=train))
    except ConfigError:  # a step cannot have this many, and the user hears that the samples differ
        return config
    splits = shard_splits(config.data, train) if config.data.splits else []
    return replace(config, train=train, data=replace(config.data, splits=splits))


def with_earlier_holdout(config: RunConfig, manifest: Manifest, on_build: Callable[[], None]) -> RunConfig:
    """Let a run with `data.validation` go on holding out what a checkpoint's run has, if their corpus is the same.

    One more sample would give all others a new order. Raises DataError, KeyError.
    """
    if config.train.teaches or not (holdout := saved_holdout(manifest)):
        return config
    data = replace(config.data, earlier_holdout=holdout)
    train = with_saved_rows(manifest, config.train)
    named = replace(data, fingerprint=OpenTokens(data, train).open(on_build).fingerprint)
    is_same = has_other_validation(manifest, replace(config, data=named, train=train))
    return replace(config, data=data) if is_same else config


def resumed_losses(manifest: Manifest, config: RunConfig) -> list[float]:
    """Return `checkpoint.resumed_losses`. After a change that may raise the loss, a rise would be no spike."""
    if not (config.train.max_spike_rollbacks and config.site.trains):
        return []
    if not has_same_training_samples(manifest, config) or other_context(manifest, config):
        return []
    changed = {change.setting for change in changed_settings(manifest, config)} - {"model.transformers_version"}
    if any(name.startswith(("model.", "codec.", "layout.")) for name in changed):
        return []
    if manifest.recent_losses or manifest.loss is None or OPEN in manifest.data_position:  # strangers report that one
        return manifest.recent_losses
    return [manifest.loss]
