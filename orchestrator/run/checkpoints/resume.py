"""Chooses the checkpoint that a run resumes from, and the timeline that the run begins with.

`starting.py` calls `resolve_checkpoint` before the launch. It turns `checkpoint.resume`, a store, into one exact
checkpoint, and fills in what the run inherits from it (`carried_over.py`). Each start gets a new timeline, so its
checkpoints never collide with earlier ones.

An *invited* run has several sites, each with its own command, and its first participants are its *founders*. All sites
must begin with the same checkpoint and timeline. A later site reads them from the run's *claim*, the file in the store
that says which run writes there.

A start is one of these:

- A new training: `checkpoint.resume` is empty, or names the run's own store, which has no checkpoint yet.
- A resume: `_resume` takes the newest usable checkpoint, or the one that `resume_commit` names.
- An invited site that rejoins its run: it starts as the claim says, even if the store has newer checkpoints by now.
- A site that has joined with a ticket, or belongs to a club: its settings name the start, so nothing is chosen.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from functools import partial

from actors.participant.storage.stable_storage import has_begun
from actors.run_events.base import RunEvent
from actors.run_events.resuming import (
    CheckpointSkipped,
    NothingToResume,
    ResumedFromCheckpoint,
    SamplesSkipped,
    StepsNotSaved,
)
from actors.run_events.steering import SettingsSteered
from checkpoint.catalog import CatalogEntry, CheckpointState, checkpoint_ids, inspect, next_timeline
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import CheckpointError, StoreError
from checkpoint.format.manifest import OPEN, Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.storage.claim_lease import has_run_out
from checkpoint.storage.run_claims import RunClaim, is_own, read_claims
from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.best import best_checkpoint, resumed_best
from orchestrator.artifacts.saved.changed_settings import changed_settings
from orchestrator.artifacts.saved.choice import choose_checkpoint
from orchestrator.artifacts.saved.saved_data import (
    differs_only_by_columns,
    has_same_training_samples,
    next_sample,
    samples_per_step,
    saved_columns,
)
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.artifacts.seals.doubts import Doubts, newest_undoubted
from orchestrator.artifacts.seals.sealed_run import owner_of, threshold_change, with_trustees
from orchestrator.config.extension import kind_of_run
from orchestrator.config.paths import with_one_spelling
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.fingerprint import has_same_documents
from orchestrator.run.checkpoints.carried_over import (
    after_skips,
    may_raise_loss,
    resumed_changes,
    resumed_losses,
    with_calibration,
    with_earlier_validation,
    with_rows_of,
    with_saved_tables,
    with_saved_tokens,
    with_scoring,
    with_trained_length,
)
from orchestrator.run.checkpoints.earlier_checkpoints import with_earlier_checkpoints
from orchestrator.run.checkpoints.going_back import follows_choice, given_up
from orchestrator.run.checkpoints.held_out import about_validation, held_out_after
from orchestrator.run.checkpoints.own_training import differences, is_same_training
from orchestrator.run.checkpoints.stored_steps import stored_steps
from orchestrator.run.ending.errors import AlreadyFinishedError
from sharding.columns import columns_of
from sharding.plan.steering import LAST_STEP, MIX, described


def resolve_checkpoint(
    config: RunConfig,
    report_event: Callable[[RunEvent], None] = lambda event: None,
    skip: frozenset[CheckpointId] = frozenset(),
    say: Callable[[str], None] = lambda text: None,
) -> RunConfig:
    """Return the config with the exact checkpoint to resume from, and the timeline that the run begins with.

    Args:
        config: of the run.
        report_event: receives the choice, newer checkpoints that cannot be used, and settings that have changed.
        skip: checkpoints that turned out to be damaged.
        say: called with a sentence for the user before a wait of more than a moment.

    Raises ConfigError if no checkpoint can be used, if it does not fit the settings, or if a store cannot be read.
    """
    if not config.site.chooses_start:
        return config
    config = with_one_spelling(config)
    settings = config.checkpoint
    asked = settings
    check_choice(settings)
    is_resumed = bool(settings.resume) and not _begins_here(settings)
    if is_resumed and not skip and (claim := _run_to_rejoin(config, report_event, say)) is not None:
        start = CheckpointId.parse(claim.resumed)
        timeline, commit = (start.timeline, start.commit) if start else (None, None)
        settings = dataclasses.replace(settings, resume_timeline=timeline, resume_commit=commit)
        if not start:
            is_resumed = False
            settings = dataclasses.replace(settings, resume="")
        config = dataclasses.replace(config, checkpoint=settings)
    if is_resumed:
        config = _resume(config, report_event, skip)
        settings = config.checkpoint
    elif settings.resume:
        site = config.site
        if not any(has_begun(site.folder / name, 0) for name in site.names):  # else it rejoins, with its snapshots
            report_event(NothingToResume(settings.resume))
    if settings.url:
        settings = _with_first_timeline(config, settings)
    config = dataclasses.replace(config, checkpoint=settings)
    if not is_resumed:
        return with_trustees(config, None)
    if not skip:
        for event in given_up(config, asked):
            report_event(event)
    return config


def _run_to_rejoin(
    config: RunConfig, report_event: Callable[[RunEvent], None], say: Callable[[str], None]
) -> RunClaim | None:
    """Return this invited run's claim, if the run can continue and began with another checkpoint than we would choose.

    This site has to rejoin it as it began. With a newer checkpoint it would take the store from the other sites, or
    give up the later steps that its own founders have stored.
    """
    if not (config.site.is_invited and config.checkpoint.url):
        return None
    try:
        store = Store.open(config.checkpoint.url)
        if (claim := read_claims(store).get(config.run_id)) is None:
            return None
        chosen = _resume(config, lambda event: None, frozenset()).checkpoint.resumed
        if chosen == CheckpointId.parse(claim.resumed):
            return None
        # If nobody renews the claim, the run is dead. Rejoin it only if the founders' snapshots can continue it.
        if has_run_out(store, claim, say) and not _goes_on_from_disks(config, claim, report_event):
            return None
        return read_claims(store).get(config.run_id)  # another site may have resumed meanwhile
    except StoreError as error:
        raise ConfigError(f"checkpoint.url={config.checkpoint.url}: {error}") from None


def _goes_on_from_disks(config: RunConfig, claim: RunClaim, report_event: Callable[[RunEvent], None]) -> bool:
    """Whether the founders here can continue a dead run beyond its checkpoint. If not, report the lost steps."""
    settings = config.checkpoint
    stored = stored_steps(config, claim)
    manifest, _ = chosen_checkpoint(config, frozenset())
    if stored.commit <= manifest.id.commit or settings.resume_commit is not None:
        return False
    is_same_command = settings.resume == settings.url and not (
        _steps_to_skip(manifest, config) or differences(manifest, config)
    )
    if stored.is_whole and is_same_command:
        return True
    report_event(StepsNotSaved(manifest.id.commit + 1, stored.commit))
    return False


def _steps_to_skip(manifest: Manifest, config: RunConfig) -> int:
    """Return `checkpoint.skip_steps`, or 0 if an earlier start of this command has skipped them already."""
    return 0 if follows_choice(manifest, config) else config.checkpoint.skip_steps


def check_choice(settings: CheckpointConfig) -> None:
    """Check that each setting that chooses a checkpoint has an effect."""
    commit = settings.resume_commit
    timeline = settings.resume_timeline
    if commit is not None and not settings.resume:
        raise ConfigError(
            f"checkpoint.resume_commit={commit} needs checkpoint.resume, the folder with the checkpoints."
        )
    if settings.skip_steps and not settings.resume:
        raise ConfigError(f"checkpoint.skip_steps={settings.skip_steps} needs checkpoint.resume.")
    if timeline is not None and commit is None:
        raise ConfigError(f"checkpoint.resume_timeline={timeline} needs checkpoint.resume_commit.")
    folder, _, name = settings.resume.rstrip("/").rpartition("/")
    if (checkpoint := CheckpointId.parse(name)) is not None:
        raise ConfigError(
            f"checkpoint.resume={settings.resume} is one checkpoint. To resume from it, set "
            f"checkpoint.resume={folder or '.'} checkpoint.resume_timeline={checkpoint.timeline} "
            f"checkpoint.resume_commit={checkpoint.commit}"
        )


def _begins_here(settings: CheckpointConfig) -> bool:
    """Whether the run is the first one in a store that it resumes from and saves to.

    So the same command starts a training run, and continues it after a failure.
    """
    if settings.resume != settings.url or settings.resume_commit is not None:
        return False
    try:
        store = Store.open(settings.url)
        return all(inspect(store, id).state is CheckpointState.UNFINISHED for id in checkpoint_ids(store))
    except ValueError as error:
        raise ConfigError(f"checkpoint.url={settings.url}: {error}") from None


def _resume(config: RunConfig, report_event: Callable[[RunEvent], None], skip: frozenset[CheckpointId]) -> RunConfig:
    """Return the config with the checkpoint to resume from, the first sample after it, and the codec's calibration.

    First carry over the checkpoint's settings, since the calibration and scoring steps decide how many updates are
    done. Then check that steps remain and that the data are the intended ones, report the choice, and find the first
    sample.
    """
    settings = config.checkpoint
    manifest, unusable = chosen_checkpoint(config, skip)
    # `earlier_rows` may have been read from a checkpoint that is skipped now, so read it again.
    if config.train.earlier_rows and has_same_training_samples(manifest, config):
        config = with_rows_of(manifest, config)
    config = with_earlier_validation(with_trained_length(config, manifest), manifest)
    config = with_scoring(with_calibration(config, manifest), manifest, report_event)
    config = with_saved_tables(with_saved_tokens(config, manifest, report_event), manifest)
    updates = config.codec_steps.updates_before(manifest.id.commit)
    history = resumed_changes(manifest, config)
    if config.site.trains:
        _check_not_ended(config, manifest, updates, int(history.values.get(LAST_STEP, config.train.steps)))
    changes = list(changed_settings(manifest, config))
    held_out = held_out_after(manifest, config)
    if not has_same_training_samples(manifest, config):  # `changes` ends with the change of the data
        _check_named(manifest, config)
        changes[-1] = dataclasses.replace(
            changes[-1], meaning=f"{changes[-1].meaning}; {about_validation(manifest, config, held_out)}"
        )
    for entry in unusable:
        report_event(CheckpointSkipped(entry.id.folder, entry.problems[0] if entry.problems else entry.state.value))
    report_event(ResumedFromCheckpoint(manifest.id.folder, manifest.id.commit, manifest.run))
    if config.site.trains:  # the changes do not concern a run that only serves
        for change in changes:
            report_event(change)
    first_sample = after_skips(next_sample(manifest, config), manifest.id.commit, history, settings)
    if (history.values or history.mixes) and config.site.trains:
        mix = {MIX: history.mixes[-1][1]} if history.mixes else {}
        total = config.codec_steps.total(history.values.get(LAST_STEP, config.train.steps))
        report_event(SettingsSteered(manifest.id.commit, described(history.values | mix), total))
    steered = config.steering.configured.with_values(history.values).train
    skipped_samples = _steps_to_skip(manifest, config) * samples_per_step(vars(steered))
    if skipped_samples:
        report_event(SamplesSkipped(first_sample, skipped_samples))
    settings = dataclasses.replace(
        settings,
        resume_timeline=manifest.id.timeline,
        resume_commit=manifest.id.commit,
        first_sample=first_sample + skipped_samples,
        held_out=held_out,
        resumed_changes=history.to_text() if config.site.trains else "",
        resumed_best=resumed_best(manifest, config),
        resumed_losses=resumed_losses(manifest, config),
    )
    is_named = config.checkpoint.resume_commit is not None
    config = dataclasses.replace(config, checkpoint=settings)
    config = with_earlier_checkpoints(config, manifest, report_event, is_named=is_named)
    config = with_trustees(config, manifest)
    if config.site.trains and (threshold := threshold_change(manifest, config.checkpoint)) is not None:
        report_event(threshold)
    return config


def _check_named(manifest: Manifest, config: RunConfig) -> None:
    """Raise ConfigError if the data differ from the checkpoint's, although the command has named no new data.

    The files may merely have the same name as before.
    """
    before = str(manifest.data_position.get("fingerprint"))
    is_same = has_same_documents(before, config.data.fingerprint) or differs_only_by_columns(manifest, config)
    if is_same or not config.checkpoint.keeps_data:
        return
    if saved_columns(manifest) != [column.name for column in columns_of(config.train)]:
        raise ConfigError(
            f"checkpoint.resume: {config.data.named} has changed, or gives other samples with the columns that this "
            "loss reads. Name it in the command to go on with its first sample."
        )
    raise ConfigError(
        f"checkpoint.resume: {config.data.named} is not the data that the checkpoint was trained on. Name the data "
        "to go on with: the same in another place, or these as they are now."
    )


def _check_not_ended(config: RunConfig, manifest: Manifest, updates: int, last_step: int) -> None:
    """Raise ConfigError if no step is left; AlreadyFinishedError if the run's own store has its result."""
    settings = config.checkpoint
    is_own = settings.resume == settings.url
    commit = manifest.id.commit
    if updates >= last_step:
        # With other settings, the model that is there is not the one that the command asks for.
        is_own_end = is_own and updates == last_step and is_same_training(manifest, config, but=("train.steps",))
        raise (AlreadyFinishedError if is_own_end else ConfigError)(
            f"checkpoint.resume: commit {commit} is not before the end of the run. "
            f"Set train.steps to more than {updates}."
        )
    takes_newest = is_own and settings.resume_commit is None
    if manifest.ends_early and takes_newest and is_same_training(manifest, config):
        raise AlreadyFinishedError(
            f"checkpoint.resume: the training has stopped early, at commit {commit}. "
            f"To go on anyway, set checkpoint.resume_commit={commit}."
        )


def chosen_checkpoint(config: RunConfig, skip: frozenset[CheckpointId]) -> tuple[Manifest, list[CatalogEntry]]:
    """Return the checkpoint to resume from, and the newer ones that cannot be used. Raises ConfigError."""
    settings = config.checkpoint
    try:
        store = Store.open(settings.resume)
        if settings.resume_commit is not None:
            return choose_checkpoint(store, settings, skip)
        doubt = Doubts(store, partial(owner_of, config))
        manifest, unusable = newest_undoubted(store, doubt, skip, "checkpoint.resume_commit=")
        if not config.site.trains:
            manifest, lacking = best_checkpoint(store, manifest, doubt, skip)
            unusable += lacking
        return manifest, unusable
    except ValueError as error:
        raise ConfigError(f"checkpoint.resume={settings.resume}: {error}") from None


def resumed_run_id(config: RunConfig) -> str:
    """Return the id of the run that a config resumes, if its kind of run keeps that; otherwise nothing."""
    kind = kind_of_run(config)
    if kind.admits_members and config.checkpoint.resume and config.site.trains:
        with contextlib.suppress(ValueError, KeyError):  # choosing the checkpoint says what is wrong
            manifest, _ = chosen_checkpoint(config, frozenset())
            return manifest.run if kind.keeps_id_of(saved_settings(manifest)) else ""
    return ""


def resumed_loss(config: RunConfig) -> float | None:
    """Return the loss at the checkpoint that a run resumes from; None if the run's own cannot be compared with it."""
    settings = config.checkpoint
    if settings.resumed is None or not config.site.manages or not kind_of_run(config).trusts_members:
        return None
    if config.data.is_live:  # its next round may be harder
        return None
    try:
        manifest = load_manifest(Store.open(settings.resume), settings.resumed)
    except CheckpointError:  # the participants report it
        return None
    # `OPEN` marks the checkpoint of an open run, whose loss was reported by strangers.
    if OPEN in manifest.data_position or config.train.columns or may_raise_loss(manifest, config):
        return None
    return manifest.loss


def _with_first_timeline(config: RunConfig, settings: CheckpointConfig) -> CheckpointConfig:
    """Return the settings with a timeline that no checkpoint in the run's store has.

    If another site has begun the run with the same checkpoint, return its timeline.
    """
    try:
        store = Store.open(settings.url)
        claims = read_claims(store)
        claim = claims.get(config.run_id)
        if claim is not None and (config.site.is_invited or is_own(claim)):
            del claims[config.run_id]
        unused = max([next_timeline(store), *(other.first_timeline + 1 for other in claims.values())])
    except ValueError as error:
        raise ConfigError(f"checkpoint.url={settings.url}: {error}") from None
    resumed_folder = settings.resumed.folder if settings.resumed else ""
    if config.site.is_invited and claim is not None and claim.resumed == resumed_folder:
        return dataclasses.replace(settings, first_timeline=claim.first_timeline)
    if config.site.is_invited and claim is not None:  # so that sites know that their votes are old
        unused = max(unused, claim.first_timeline + 1)
    above_resumed = settings.resumed.timeline + 1 if settings.resumed else 0
    return dataclasses.replace(settings, first_timeline=max(unused, above_resumed, settings.first_timeline))
