"""Decides which checkpoints of earlier runs a resumed run may delete like its own, and reports those that stay.

A chain of resumed jobs is one training, although each job may have another run id. So `keep_last` also covers each
earlier run of the chain, up to the checkpoint from which the next one resumed. These runs are *continued*. Finished
models, branches and checkpoints of other data are *spared*. `resume.py` calls this module once it has chosen the
checkpoint.

For example, run A saves steps 100, 200 and 300, and the user resumes from step 200 as run B. B continues A up to step
200, so it may delete step 100 in time. Step 300 is a branch and stays, and so does step 200, where the runs part.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from actors.run_events.base import RunEvent
from actors.run_events.resuming import BestChosenAnew, CheckpointsStay
from checkpoint.catalog import CheckpointState, checkpoint_ids
from checkpoint.format.errors import StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.retention import RetentionPolicy, recent_catalog
from checkpoint.storage.store import Store
from orchestrator.artifacts.migrations.format_1 import is_never_deleted
from orchestrator.artifacts.saved.best import why_not_comparable
from orchestrator.artifacts.saved.saved_data import has_same_training_samples
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.run_config import RunConfig
from orchestrator.migrations.earlier_starts import resumed_in_own_store
from orchestrator.run.checkpoints.store_choice import is_last_checkpoint

_NAMED = 8
"""A message names this many folders."""


def with_earlier_checkpoints(
    config: RunConfig, resumed: Manifest, report_event: Callable[[RunEvent], None], *, is_named: bool = False
) -> RunConfig:
    """Return the config with `checkpoint.continued` and `checkpoint.spared`.

    Args:
        config: with its `resumed_best`.
        resumed: the manifest of the checkpoint that the run begins with.
        report_event: receives what stays.
        is_named: whether the user has asked for this very checkpoint.
    """
    settings = replace(config.checkpoint, continued=[], spared=[])
    if not config.site.trains:
        return config
    best = resumed.best
    if best and best.checkpoint and config.train.tracks_best and (why := why_not_comparable(resumed, config)):
        report_event(BestChosenAnew(why, best.kept_commit, best.kept_loss, best.checkpoint.folder))
    if not settings.url:
        return config
    try:
        store = Store.open(settings.url)
        ids = checkpoint_ids(store)
        entries = recent_catalog(store, RetentionPolicy(settings.keep_last, settings.keep_every_n))
    except StoreError:  # claiming the store says what is wrong with it
        return config
    manifests = {entry.id: entry.manifest for entry in entries if entry.manifest is not None}
    later = [manifests[entry.id] for entry in entries if entry.state is CheckpointState.GOOD and entry.id > resumed.id]
    spared = {id for id, manifest in manifests.items() if _is_finished_model(manifest)}
    if resumed.id in ids and manifests.get(resumed.id, resumed) == resumed:  # otherwise it comes from another folder
        continued = dict(_ancestors(resumed, manifests, config))
        if continued and not later:  # the run's newer checkpoints are unusable, so retention covers them too
            continued[resumed.run] = max(
                [resumed.id, *(id for id, manifest in manifests.items() if manifest.run == resumed.run)]
            )
        runs = {manifest.run for manifest in manifests.values()} - {config.run_id}
        names = [f"{run}@{last.folder}" for run, last in continued.items() if run in runs]
        spared |= set(ids).intersection(_spared(resumed, later, config))
        # The last checkpoint of each run shows what that run has kept. Its successors' manifests may not list that.
        last_of_run = {manifests[id].run: manifests[id] for id in sorted(manifests) if id <= resumed.id} | {
            resumed.run: resumed
        }
        for run in last_of_run.keys() - {config.run_id}:
            spared.update(_kept_by(last_of_run[run], ids, config))
        if resumed.run != config.run_id and (is_named or any(manifest.run == resumed.run for manifest in later)):
            spared.add(resumed.id)  # further runs may branch off there, as in a search for the best decay
        settings = replace(settings, continued=names)
    settings = replace(settings, spared=[id.folder for id in sorted(spared)])
    uncovered = (id.folder for id, manifest in manifests.items() if not settings.may_delete(manifest, config.run_id))
    if staying := sorted({*settings.spared, *uncovered}):
        report_event(CheckpointsStay(", ".join(staying[-_NAMED:]), len(staying[:-_NAMED])))
    return replace(config, checkpoint=settings)


def _is_finished_model(manifest: Manifest) -> bool:
    """Whether a training has ended with this checkpoint. Its learning rate has decayed, so no later one replaces it."""
    steps = saved_settings(manifest).get("train", {}).get("steps")
    with contextlib.suppress(ValueError):  # settings that this version cannot read
        return isinstance(steps, int) and is_last_checkpoint(manifest, steps)
    return False


def _ancestors(
    resumed: Manifest, manifests: Mapping[CheckpointId, Manifest], config: RunConfig
) -> Iterator[tuple[str, CheckpointId]]:
    """Yield each run of this training with the last checkpoint of it that the training has gone through."""
    manifest = resumed
    last = resumed.id
    seen = set[str]()
    while not is_never_deleted(manifest) and has_same_training_samples(manifest, config):
        if manifest.run not in seen:
            seen.add(manifest.run)
            yield manifest.run, last
        start_settings = saved_settings(manifest).get("checkpoint", {})
        for run, _, folder in (str(entry).rpartition("@") for entry in start_settings.get("continued") or ()):
            if run not in seen and (id := CheckpointId.parse(folder)) is not None:
                seen.add(run)
                yield run, id
        # Go on with the start before this one: the newest checkpoint on the timeline that this start resumed from.
        if (began := resumed_in_own_store(start_settings)) is None:
            return
        last = began  # that checkpoint may be gone, but not its timeline
        parents = [id for id in manifests if id.timeline == last.timeline < manifest.id.timeline]
        if not parents:
            return
        manifest = manifests[max(parents)]


def _spared(resumed: Manifest, later: list[Manifest], config: RunConfig) -> Iterator[CheckpointId | None]:
    """Yield the checkpoints that earlier runs have kept for a reason which this run does not know."""
    carried = config.checkpoint.best_before
    for manifest in (resumed, *later[:1]):
        yield from map(CheckpointId.parse, saved_settings(manifest).get("checkpoint", {}).get("spared") or ())
        if manifest.best and manifest.best.checkpoint != (carried and carried.checkpoint):
            yield manifest.best.checkpoint


def _kept_by(last: Manifest, ids: list[CheckpointId], config: RunConfig) -> Iterator[CheckpointId]:
    """Yield another run's best and `keep_every_n` checkpoints, as far as this run's own rules would delete them."""
    best = last.best
    carried = config.checkpoint.best_before
    # `carried` is the best checkpoint that this run has taken over. Its own rules already keep that one.
    if best and best.checkpoint and best.checkpoint in ids and best.checkpoint != (carried and carried.checkpoint):
        is_beaten = carried is not None and carried.kept_loss <= best.kept_loss
        if not is_beaten or why_not_comparable(last, config):
            yield best.checkpoint
    every = saved_settings(last).get("checkpoint", {}).get("keep_every_n")
    own_every = config.checkpoint.keep_every_n
    if every:
        yield from (
            id for id in ids if id <= last.id and id.commit % every == 0 and (not own_every or id.commit % own_every)
        )
