"""Chooses the folder in which a run keeps its model, and continues a stopped training whose command is repeated."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from actors.serving.config import ServeConfig
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import CheckpointError
from checkpoint.format.manifest import Manifest
from checkpoint.storage.store import Store
from orchestrator.config.added_settings import without_added_defaults
from orchestrator.config.loading import as_dict, from_yaml, shared_values
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.ledger.genesis import settings_hash
from orchestrator.ledger.shares_config import SharesConfig
from orchestrator.output.shareable import shareable
from orchestrator.run.checkpoints.calibration import saved_run
from orchestrator.run.checkpoints.resumed_changes import resumed_changes
from orchestrator.run.checkpoints.store_claim import why_in_use
from orchestrator.saved.choice import MODELS
from sharding.plan.steering import LAST_STEP

HASH_DIGITS = 8


def with_store(config: RunConfig, say: Callable[[str], None]) -> RunConfig:
    """Return the config with its store, and with `checkpoint.resume` if it continues the training in there.

    `checkpoint.keep_model` stays set only if the folder is chosen here. The config has its data fingerprint.
    Raises ConfigError if the folder for models cannot be read.
    """
    settings = config.checkpoint
    if settings.url or not config.site.starts_all:  # sites share no folder, and all begin with one checkpoint
        if settings.keep_model and not settings.url and config.site.manages:
            say("This run does not keep its model: sites share no folder. Set checkpoint.url to a bucket at all sites.")
        config = _with(config, keep_model=False)
        may_continue = not settings.resume and not settings.skip_steps and config.site.starts_all
        return _with(config, resume=settings.url) if may_continue and _is_unfinished(settings.url, config) else config
    if not settings.keep_model:
        return config
    try:
        return _with_own_folder(config, say)
    except CheckpointError as error:
        raise ConfigError(f"Cannot keep the model: {error} Choose another folder with telemetry.output.") from None


def _with_own_folder(config: RunConfig, say: Callable[[str], None]) -> RunConfig:
    """Take the first folder of these settings that has their unfinished training; else the first free one."""
    first = Path(config.telemetry.output) / MODELS / _folder_name(config)
    free = ""
    for number in itertools.count(1):
        url = str(first) if number == 1 else f"{first}-{number}"
        if not Path(url).exists():
            break
        store = Store.open(url)
        if why := why_in_use(store, config, say):
            say(f"{url} is not free: {why}. This run takes another folder.")
        elif _is_unfinished(url, config):
            return _with(config, url=url, resume=url, resume_commit=None, resume_timeline=None, skip_steps=0)
        elif all(one.state is CheckpointState.UNFINISHED for one in catalog(store)):
            free = free or url
    return _with(config, url=free or url)


def _with(config: RunConfig, **changes: Any) -> RunConfig:
    return dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, **changes))


def _training(config: RunConfig) -> dict[str, object]:
    """Return the settings that decide what is trained."""
    codec = dataclasses.replace(config.codec, calibration_steps=[])
    config = dataclasses.replace(config, train=dataclasses.replace(config.train, scoring_steps=[]))
    config = dataclasses.replace(config, model=dataclasses.replace(config.model, trained_tokens=[]))
    unchecked = dataclasses.replace(config.consensus, check_share=0.0)
    config = dataclasses.replace(config, shares=SharesConfig(), serve=ServeConfig(), consensus=unchecked)
    return shared_values(dataclasses.replace(config, checkpoint=CheckpointConfig(), codec=codec))


def _folder_name(config: RunConfig) -> str:
    """Return a name that differs for another training run, another experiment with it, or another start."""
    settings = config.checkpoint
    values = without_added_defaults(as_dict(config))
    start = [settings.resume, settings.resume_timeline, settings.resume_commit, settings.skip_steps]
    experiment = {name: values.get(name) for name in ("emulate", "faults", "churn")}
    return settings_hash({**_training(config), **experiment, "start": start})[:HASH_DIGITS]


def _is_unfinished(url: str, config: RunConfig) -> bool:
    """Whether the newest good checkpoint in a folder is of these settings, and not of their last step."""
    try:
        good = (one.manifest for one in catalog(Store.open(url)) if one.state is CheckpointState.GOOD)
        newest = next(good, None)
        if newest is None or newest.ends_early:
            return False
        if saved_run(newest).codec_steps.updates_before(newest.id.commit) >= _last_step(newest, config):
            return False
        return bool(shareable(_training(from_yaml(newest.config))) == shareable(_training(config)))
    except ValueError:  # claiming the store says what is wrong with it
        return False


def _last_step(manifest: Manifest, config: RunConfig) -> int:
    return int(resumed_changes(manifest, config).values.get(LAST_STEP, config.train.steps))
