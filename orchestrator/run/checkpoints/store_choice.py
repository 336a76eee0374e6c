"""Chooses the folder in which a run keeps its model, and continues a stopped training whose command is repeated.

`with_store` is called before the checkpoint is chosen. Without `checkpoint.url`, the store is a folder under
`telemetry.output`, named by a hash of the settings, so the same command finds it again. If the store has an unfinished
training with the same data and settings, `checkpoint.resume` is set to it. A command that *goes back* to an older
checkpoint or *skips* samples does so only on its first start (`going_back.py`).

There are three cases. One of several sites uses the store that it was given (`_with_common_store`). A run with
`checkpoint.url` uses that (`_with_named_store`). Any other run gets a folder such as `3fa91c07`, or `3fa91c07-2` if the
first has a finished training (`_with_own_folder`). A Slurm job also recognises its folder by its run id, since it may
be requeued with other nodes, and so with another layout.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from checkpoint.catalog import CheckpointState, catalog, newest_good
from checkpoint.format.errors import CheckpointError
from checkpoint.format.manifest import CHANGES, Manifest
from checkpoint.storage.run_claims import read_claims
from checkpoint.storage.store import Store
from checkpoint.storage.urls import canonical_url, is_same_folder
from orchestrator.artifacts.saved.choice import MODELS
from orchestrator.artifacts.saved.places import remember_places
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.loading import as_dict, shared_values
from orchestrator.config.paths import with_one_spelling
from orchestrator.config.run_config import SLURM, ConfigError, RunConfig
from orchestrator.migrations.stored_settings import as_hashed, omitted
from orchestrator.run.checkpoints.carried_over import saved_run
from orchestrator.run.checkpoints.going_back import arguments, choice_of, follows_choice, without_choice
from orchestrator.run.checkpoints.own_training import differences, has_same_shape, is_same_training, own_checkpoint
from orchestrator.run.checkpoints.store_claim import is_used_here, wait_for_other_machines, why_in_use
from orchestrator.run.local.batch_job import is_requeued
from orchestrator.run.local.ray_job import submission_id
from orchestrator.run.participants.other_sites import tickets_of
from orchestrator.telemetry.records.genesis import settings_hash
from sharding.plan.steering import LAST_STEP, History

HASH_DIGITS = 8
MAX_NAMED = 3
"""A message names this many unfinished trainings, and this many settings of each."""


def with_store(
    config: RunConfig,
    say: Callable[[str], None],
    *,
    begins_anew: bool = False,
    is_named: bool = False,
    has_own_cluster: bool = False,
) -> RunConfig:
    """Return the config with its store, and with `checkpoint.resume` if it continues the training in there.

    Args:
        config: with its data fingerprint.
        say: called with each sentence for the user.
        begins_anew: without `checkpoint.url`, take a new folder. A test must not depend on earlier ones.
        is_named: whether the user has chosen the run's id. It may then train beside a run with the same settings.
        has_own_cluster: whether it is a simulation. These may train beside it too, as may Slurm jobs and array tasks.

    Raises ConfigError if the folder for models cannot be read, if a run on another machine saves to the store, or if
    this training is under way already.
    """
    # A config that was read from a checkpoint still has that launch's values of these settings, so reset them.
    config = _with(config, copies="", is_own_folder=False, applied_choice=choice_of(config.checkpoint))
    config = with_one_spelling(config)
    if config.site.trains and config.site.chooses_start:
        remember_places(config)
    settings = config.checkpoint
    if not config.site.starts_all:  # sites share no folder, and all begin with one checkpoint
        tickets_of(config).check_keeps_model()
        return _with_common_store(config, say) if settings.url and config.site.chooses_start else config
    if settings.url:
        return _with_named_store(config, say)
    if not config.site.trains:
        return config
    config = _with(config, is_own_folder=True)
    models = Path(config.telemetry.output) / MODELS
    try:
        with contextlib.suppress(FileNotFoundError):
            models.stat()  # fail early if the folder exists but cannot be accessed
        if begins_anew:
            return _with(config, url=_unused(models, _folder_name(config)))
        may_repeat = (has_own_cluster or config.ray.address == SLURM) and not submission_id()
        return _with_own_folder(config, models, say, is_named=is_named, may_repeat=may_repeat)
    except (CheckpointError, OSError) as error:
        why = str(getattr(error, "strerror", None) or error).rstrip(".")
        raise ConfigError(
            f"Cannot keep the model in {models}: {why}. Choose another folder with telemetry.output."
        ) from None


def _with_common_store(config: RunConfig, say: Callable[[str], None]) -> RunConfig:
    """Let one of several sites continue what an earlier start of its command has saved."""
    settings = config.checkpoint
    if not settings.resume:
        return _with(config, resume=settings.url) if is_requeued(config) else config
    # Keep `skip_steps`: a site that rejoins must start as the others have. `resume.py` decides whether it applies.
    return _with(config, resume_commit=None, resume_timeline=None) if _was_applied(config, say) else config


def _with_named_store(config: RunConfig, say: Callable[[str], None]) -> RunConfig:
    """Continue from `checkpoint.url` if an earlier start of this command has saved there."""
    settings = config.checkpoint
    wait_for_other_machines(config, say)
    if not settings.resume:
        may_continue = not settings.skip_steps and _is_unfinished(settings.url, config)
        may_continue = may_continue or _is_of_this_job(settings.url, config)
        return _with(config, resume=settings.url) if may_continue else config
    if _was_applied(config, say):
        return _continuing(config, settings.url)
    if settings.resume == settings.url or not config.site.trains or (own := own_checkpoint(config)) is None:
        return config
    say(
        f"{settings.url} has this training up to step {own.id.commit}, so it continues from there. "
        f"To begin again from {settings.resume}, choose another checkpoint.url."
    )
    return _continuing(config, settings.url)


def _with_own_folder(
    config: RunConfig, models: Path, say: Callable[[str], None], *, is_named: bool, may_repeat: bool
) -> RunConfig:
    """Take the first folder of these settings that has their unfinished training; else the first free one.

    If another run is using a folder of these settings, raise ConfigError, unless `may_repeat` or a run id of the user's
    own (`is_named`) shows that a second training is intended.
    """
    name = _folder_name(_with(config, resume=canonical_url(config.checkpoint.resume)))
    for url in map(str, sorted(models.glob("*/"))):
        if _is_of_this_job(url, config) and not why_in_use(Store.open(url), config, say):
            return _continuing(config, url)
    free = ""
    in_use: dict[str, str] = {}
    # A stored folder may be named by `checkpoint.resume` as it was spelled, instead of by its canonical form.
    for url in dict.fromkeys([*_numbered(models, name), *_numbered(models, _folder_name(config))]):
        store = Store.open(url)
        if why := why_in_use(store, config, say):
            in_use[url] = why
        elif _is_unfinished(url, config):
            return _continuing(config, url)
        elif not (saved := [entry for entry in catalog(store) if entry.state is not CheckpointState.UNFINISHED]):
            free = free or url
        elif all(entry.state is not CheckpointState.GOOD for entry in saved):
            say(f"The training in {url} cannot be continued, so this run begins again: {saved[0].problems[0]}")
    for url, why in in_use.items():
        # Each start of a command has another id, so only the folder shows that it would pay for one training twice.
        if not may_repeat and (not is_named or config.run_id in read_claims(Store.open(url))):
            raise ConfigError(
                f"This training exists already in {url}: {why}. Stop that run first, or give this one a run_id of its "
                "own to train the same twice."
            )
        say(f"{url} is not free: {why}. This run takes another folder.")
    if config.site.trains:
        for line in _other_trainings(models, config):
            say(line)
    return _with(config, url=free or _unused(models, name))


def _unused(models: Path, name: str) -> str:
    """Return the first of the folders `name`, `name-2`, `name-3`, ... that does not exist."""
    paths = (models / (name if number == 1 else f"{name}-{number}") for number in itertools.count(1))
    return str(next(path for path in paths if not path.exists()))


def _numbered(models: Path, name: str) -> list[str]:
    """Return the folders of one training in the order of their numbers. Users may have deleted some."""
    paths = [path for path in models.glob(f"{name}*") if re.fullmatch(rf"{name}(-\d+)?", path.name)]
    return [str(path) for path in sorted(paths, key=lambda path: (len(path.name), path.name))]


def _other_trainings(models: Path, config: RunConfig) -> list[str]:
    """Return a line for each of the newest unfinished trainings that this run could continue, but does not."""
    unfinished = []
    for folder in models.glob("*/"):
        with contextlib.suppress(ValueError, LookupError, TypeError):  # what cannot be read cannot be continued
            manifest, _ = newest_good(store := Store.open(str(folder)))
            steps = saved_settings(manifest)["train"]["steps"]
            if is_last_checkpoint(manifest, steps) or is_same_folder(str(folder), config.checkpoint.resume):
                continue
            if has_same_shape(manifest, config) and not is_used_here(store):
                unfinished.append((manifest, str(folder)))
    unfinished.sort(key=lambda entry: entry[0].created, reverse=True)
    lines = [_about_other_training(manifest, url, config) for manifest, url in unfinished[:MAX_NAMED]]
    if len(unfinished) > MAX_NAMED:
        lines.append(f"{models} has {len(unfinished) - MAX_NAMED} more of them.")
    return lines


def _about_other_training(manifest: Manifest, url: str, config: RunConfig) -> str:
    changed = ", ".join(differences(manifest, config)[:MAX_NAMED]) or "other settings"
    settings = {"url": url, "resume": url} | without_choice(config.checkpoint)
    return (
        f"This run begins in a new folder, although {url} has an unfinished training at step {manifest.id.commit}, "
        f"with {changed}. To continue that one instead, add {arguments(settings)}"
    )


def _was_applied(config: RunConfig, say: Callable[[str], None]) -> bool:
    """Return whether an earlier start of this command has gone back or skipped already. If so, tell the user.

    It has if it wrote the store's newest good checkpoint afterwards.
    """
    settings = config.checkpoint
    if not settings.applied_choice or settings.resume != settings.url:
        return False
    try:
        newest, _ = newest_good(Store.open(settings.url))
    except ValueError:  # choosing the checkpoint says what is wrong
        return False
    if not follows_choice(newest, config):
        return False
    say(
        f"This command has gone back or skipped steps before, so it continues from step {newest.id.commit}. "
        "To do that again, name another checkpoint or number of steps."
    )
    return True


def _continuing(config: RunConfig, url: str) -> RunConfig:
    """Resume from the newest checkpoint in `url`. Do not go back or skip, since the first start has done that."""
    return _with(config, url=url, resume=url, resume_commit=None, resume_timeline=None, skip_steps=0)


def _with(config: RunConfig, **changes: Any) -> RunConfig:
    """Return the config with these settings of its `checkpoint` section replaced."""
    return dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, **changes))


def _training(config: RunConfig) -> dict[str, object]:
    """Return the settings that decide what is trained."""
    codec = dataclasses.replace(config.codec, calibration_steps=[])
    config = dataclasses.replace(config, train=dataclasses.replace(config.train, scoring_steps=[]))
    config = dataclasses.replace(config, model=dataclasses.replace(config.model, trained_tokens=[]))
    values = shared_values(dataclasses.replace(config, codec=codec))
    plain = {"checkpoint": {name: omitted()[f"checkpoint.{name}"] for name in values["checkpoint"]}}
    return values | plain | {"shares": {}, "serve": {}, "consensus": {"liars": config.consensus.liars}}


def _folder_name(config: RunConfig) -> str:
    """Return a name that differs for another training run, another experiment with it, or another start."""
    settings = config.checkpoint
    values = as_hashed(as_dict(config))
    start = [settings.resume, settings.resume_timeline, settings.resume_commit, settings.skip_steps]
    experiment = {name: values.get(name) or None for name in ("emulate", "faults", "churn")}
    return settings_hash({**_training(config), **experiment, "start": start})[:HASH_DIGITS]


def _is_unfinished(url: str, config: RunConfig) -> bool:
    """Whether the newest good checkpoint in a folder is of these settings, and not of their last step."""
    try:
        newest, _ = newest_good(Store.open(url))
        if not saved_settings(newest) or not is_same_training(newest, config):
            return False
        return not is_last_checkpoint(newest, config.train.steps)
    except ValueError:  # claiming the store says what is wrong with it
        return False


def _is_of_this_job(url: str, config: RunConfig) -> bool:
    """Whether a Slurm job has saved its training in a folder, perhaps with the layout of other nodes.

    A job that was requeued at its very end also finds the finished training, so that it does not begin again.
    """
    is_later_attempt = is_requeued(config)
    if config.ray.address != SLURM or (config.checkpoint.resume and not is_later_attempt):
        return False
    try:
        newest, _ = newest_good(Store.open(url))
        if newest.run != config.run_id or not saved_settings(newest) or not is_same_training(newest, config):
            return False
        return is_later_attempt or not is_last_checkpoint(newest, config.train.steps)
    except ValueError:
        return False


def is_last_checkpoint(manifest: Manifest, steps: int) -> bool:
    """Whether a checkpoint is the last one of a training that was configured with this many steps."""
    steered = History.from_text(str(manifest.data_position.get(CHANGES, ""))).values
    updates = saved_run(manifest).codec_steps.updates_before(manifest.id.commit)
    return manifest.ends_early or updates >= int(steered.get(LAST_STEP, steps))
