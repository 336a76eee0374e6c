"""Copies into a resumed run's config what it needs from its checkpoint to continue the same training.

`resume.py` and `resumed_data.py` call these functions with the checkpoint's manifest, which has the earlier run's
settings. They carry over the changes made by `tessera set`, whatever decides the samples and losses, and two kinds of
special steps. *Calibration* steps fit a codec to the data. *Scoring* steps record how the *reference* model rates
preference pairs, for DPO. Where the user's settings no longer fit one of these, the run computes it anew.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import replace

from pydantic import TypeAdapter

from actors.run_events.base import RunEvent
from actors.run_events.resuming import ReferenceChosen, RowsStayFrozen, ScoredPairsKept
from checkpoint.config import CheckpointConfig
from checkpoint.format.manifest import CHANGES, OPEN, Manifest
from checkpoint.loss_settings import MEASURE
from orchestrator.artifacts.migrations.invitations import has_earlier_invitation
from orchestrator.artifacts.saved.best import other_context, other_setting
from orchestrator.artifacts.saved.changed_settings import changed_settings
from orchestrator.artifacts.saved.saved_data import (
    has_other_validation,
    has_same_training_samples,
    is_same_corpus,
    saved_holdout,
    validation_of,
    with_saved_rows,
)
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.checks import check
from orchestrator.config.custom_schedule import table_after
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.inherited import MAX_POSITIONS
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.samples.splitting import shard_splits
from orchestrator.migrations.earlier_starts import with_uncounted_skips
from sharding.codecs.preparation import calibration_length, is_calibrated
from sharding.plan.partition import partition
from sharding.plan.steering import DECAY_START, LAST_STEP, History


def saved_run(manifest: Manifest) -> RunConfig:
    """Return the settings that decide which steps of a checkpoint's run calibrate, score or train.

    A run that started from scratch and scored no pairs has only training steps, so the defaults stand in for it.
    """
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


def with_scoring(config: RunConfig, manifest: Manifest, report_event: Callable[[RunEvent], None]) -> RunConfig:
    """Return the config with the steps that have scored before a checkpoint, and those that will after it.

    With the same pairs, the reference stays. With other pairs, or after a training run of another kind, the
    checkpoint's model becomes the reference. The config has its steps of calibration already. Raises ConfigError.

    `train.scoring_steps` lists the start and end of each range: `[0, 12, 500, 512]` scores in steps 0 to 11 and 500 to
    511.
    """
    before = saved_run(manifest)
    commit = manifest.id.commit
    train = config.train
    earlier = before.codec_steps.scoring
    ranges = [range(span.start, min(span.stop, commit)) for span in earlier if span.start < commit]
    if train.has_pairs and config.site.trains:
        is_same = before.train.has_pairs and bool(earlier) and is_same_corpus(manifest, config)
        if not is_same and earlier and commit > earlier[-1].stop:
            _check_same_validation(manifest, config)
        is_complete = is_same and earlier[-1].stop <= commit
        # Keep the earlier scoring if it is complete, or can go on in the same order. Otherwise score anew.
        if is_complete or (is_same and _scored(before) == _scored(config)):
            if (train.pairs, train.held_out_pairs) != (before.train.pairs, before.train.held_out_pairs):
                report_event(ScoredPairsKept(before.train.pairs, before.train.held_out_pairs))
            ranges = list(earlier)
            train = replace(train, pairs=before.train.pairs, held_out_pairs=before.train.held_out_pairs)
        else:
            first = max([commit, *(step + 1 for step in config.codec_steps.calibrating)])
            ranges.append(range(first, first + train.scoring_length))
            report_event(ReferenceChosen(commit))
    bounds = [bound for span in ranges for bound in (span.start, span.stop)]
    return replace(config, train=replace(train, scoring_steps=bounds))


def _check_same_validation(manifest: Manifest, config: RunConfig) -> None:
    """Raise ConfigError if the validation pairs have changed after the reference model was trained further.

    Other held-out pairs would need a new reference, and the training would begin anew with it.
    """
    may_change = any(extension.may_change_validation(config) for extension in CONFIG_EXTENSIONS.all())
    if not may_change and has_other_validation(manifest, config):
        raise ConfigError(
            f"checkpoint.resume: {manifest.id.folder} no longer has the reference model, which would have to score "
            "another data.validation: go on with the validation that the run has had."
        )


def _scored(config: RunConfig) -> object:
    """Return what decides which step scores which pairs."""
    train = config.train
    return train.pairs, train.held_out_pairs, train.pairs_per_step, config.codec_steps.calibrating


def resumed_changes(manifest: Manifest, config: RunConfig) -> History:
    """Return the changes by `tessera set` that stay in force after the resume. Raises ConfigError.

    The same command continues the steered run. A setting that the user has edited since then has its new value.
    """
    if any(extension.has_agreed_changes(config, manifest) for extension in CONFIG_EXTENSIONS.all()):
        return History.from_text(config.checkpoint.resumed_changes)
    try:
        history = History.from_text(str(manifest.data_position.get(CHANGES, "")))
    except ValueError as error:
        raise ConfigError(f"checkpoint.resume: checkpoint {manifest.id.folder} is damaged: {error}.") from None
    saved = saved_settings(manifest) if history else {}
    values = {}
    for key, value in history.values.items():
        section, _, name = key.partition(".")
        configured = getattr(getattr(config, section), name)
        if saved.get(section, {}).get(name, configured) == configured:
            values[key] = value
    if history and saved.get("optimizer", {}).get("schedule_start", 0) != config.optimizer.schedule_start:
        values.pop(LAST_STEP, None)  # a new schedule has its own end, also if that equals the one before the change
    if values.get("optimizer.schedule", config.optimizer.schedule) != "wsd":
        values.pop(DECAY_START, None)
    if values and config.site.trains:
        values |= table_after(config.steering.configured.with_values(values))
    if not has_same_training_samples(manifest, config):
        return History(values)
    return History(values, history.mixes, history.skips)


def after_skips(sample: int, commit: int, history: History, settings: CheckpointConfig) -> int:
    """Advance the manifest's next sample past the ranges that the run was told to skip, and return it.

    The manifest's position does not yet include a skip at the checkpoint's own commit.
    """
    if not history.skips:
        return with_uncounted_skips(sample, commit, settings)
    for first, stop in sorted(history.skips):
        if first <= sample < stop:
            sample = stop
    return sample


def with_earlier_validation(config: RunConfig, manifest: Manifest) -> RunConfig:
    """Return the config that validates on the samples of a checkpoint's run, whatever its microbatches and its seed.

    The earlier choice is kept in `train.earlier_validation`: `8x4@0` is 8 microbatches of 4 samples, with seed 0. A
    user who changes `train.validation_microbatches` asks for another number of samples. Raises DataError.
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
    # If the user asks for other microbatches, but for as many samples as before, keep the seed that chooses them.
    if asked != microbatches:
        if train.validation_samples != microbatches * size:
            return config
        microbatches = asked
        size = train.microbatch_size
    if (microbatches, size, seed) == train.validation_choice or not has_same_training_samples(manifest, config):
        return config
    needed = -(-microbatches * size // train.microbatch_size)  # rounded up
    train = replace(train, validation_microbatches=needed, earlier_validation=f"{microbatches}x{size}@{seed}")
    try:
        check(replace(config, train=train))
    except ConfigError:  # a step cannot have this many, and the user hears that the samples differ
        return config
    splits = shard_splits(config.data, train) if config.data.splits else []
    return replace(config, train=train, data=replace(config.data, splits=splits))


def with_earlier_holdout(config: RunConfig, manifest: Manifest, on_build: Callable[[], None]) -> RunConfig:
    """Keep the earlier run's held-out fraction out of the training when a resume adds `data.validation`.

    This applies only to the same corpus. One more training sample would give all others a new order. Raises DataError,
    KeyError.
    """
    if config.train.teaches or not (holdout := saved_holdout(manifest)):
        return config
    data = replace(config.data, earlier_holdout=holdout)
    train = with_saved_rows(manifest, config.train)
    named = replace(data, fingerprint=OpenTokens(data, train).open(on_build).fingerprint)
    is_same = has_other_validation(manifest, replace(config, data=named, train=train))
    return replace(config, data=data) if is_same else config


def may_raise_loss(manifest: Manifest, config: RunConfig) -> bool:
    """Whether a run may have a higher loss than a checkpoint's run, although the parameters are the same."""
    if not has_same_training_samples(manifest, config) or other_context(manifest, config):
        return True
    if other_setting(manifest, config, MEASURE):
        return True
    changed = {change.setting for change in changed_settings(manifest, config)} - {"model.transformers_version"}
    return any(name.startswith(("model.", "codec.", "layout.")) or name.endswith("model.config") for name in changed)


def resumed_losses(manifest: Manifest, config: RunConfig) -> list[float]:
    """Return the recent losses against which the resumed run detects a spike (`checkpoint.resumed_losses`).

    After a change that may raise the loss there are none, since a rise would be no spike.
    """
    if not (config.train.max_spike_rollbacks and config.site.trains) or may_raise_loss(manifest, config):
        return []
    # In an open run, `manifest.loss` was reported by strangers and is not trusted.
    if manifest.recent_losses or manifest.loss is None or OPEN in manifest.data_position:
        return manifest.recent_losses
    return [manifest.loss]


def with_rows_of(manifest: Manifest, config: RunConfig) -> RunConfig:
    """Copy the checkpoint's history of sequence lengths, `train.earlier_rows`, and extend it if `seq_len` grows now.

    `512@8000 1024@12000` means rows of 512 tokens up to sample 8,000, and of 1,024 up to sample 12,000.
    """
    train = config.train
    saved = saved_settings(manifest)["train"]
    rows = saved.get("earlier_rows", "")
    if train.seq_len > saved["seq_len"]:
        rows = f"{rows} {saved['seq_len']}@{manifest.data_position['samples']}".strip()
    if rows == train.earlier_rows:
        return config
    return dataclasses.replace(config, train=dataclasses.replace(train, earlier_rows=rows))


def with_trained_length(config: RunConfig, manifest: Manifest) -> RunConfig:
    """Keep the model's trained context length when it continues with shorter sequences of other data."""
    saved = saved_settings(manifest)
    trained = saved.get("train", {}).get("seq_len", 0)
    if MAX_POSITIONS not in (saved.get("checkpoint", {}).get("from_model") or ()):  # else the config.json says it
        trained = max(trained, saved.get("model", {}).get("max_positions", 0))
    if trained <= max(config.model.max_positions, config.train.seq_len):
        return config
    checkpoint = config.checkpoint
    if checkpoint.from_model:
        checkpoint = replace(checkpoint, from_model=[key for key in checkpoint.from_model if key != MAX_POSITIONS])
    return replace(config, model=replace(config.model, max_positions=trained), checkpoint=checkpoint)


def with_saved_tokens(config: RunConfig, manifest: Manifest, report_event: Callable[[RunEvent], None]) -> RunConfig:
    """Give a resumed LoRA run its checkpoint's `model.trained_tokens`. Only their embedding rows were saved."""
    saved = list(saved_settings(manifest).get("model", {}).get("trained_tokens") or ())
    if frozen := sorted(set(config.model.trained_tokens) - set(saved)):
        report_event(RowsStayFrozen(", ".join(map(str, frozen[:5]))))
    return (
        dataclasses.replace(config, model=dataclasses.replace(config.model, trained_tokens=saved))
        if config.model.lora_rank
        else config
    )


def with_saved_tables(config: RunConfig, manifest: Manifest) -> RunConfig:
    """Return the config with the checkpoint's `optimizer.tables`: its optimizer's state was made for them."""
    saved = saved_settings(manifest).get("optimizer", {})
    if saved.get("name") != config.optimizer.name:
        return config
    return replace(config, optimizer=replace(config.optimizer, tables=list(saved["tables"])))
