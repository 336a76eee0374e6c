"""What a store says about a club's versions: whether a training run has ended, with which checkpoint, and how well."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Iterable
from dataclasses import replace

from actors.club.decision_archive import pages_of
from actors.steps.consensus.commit_record import CommitRecord
from checkpoint.catalog import CatalogEntry, CheckpointState, catalog
from checkpoint.format.errors import DamagedError, NoCheckpointError
from checkpoint.format.manifest import CHANGES, Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.sealing.format.charter import followed
from checkpoint.sealing.migrations.charters import signed_charters
from checkpoint.storage.store import Store
from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Phase, Version, VersionState, version_of
from orchestrator.lessons.scores import Scores
from orchestrator.migrations.stored_settings import completed
from orchestrator.trustees.stored_runs import StoredRuns
from sharding.plan.steering import LAST_STEP, History

READABLE = (CheckpointState.GOOD, CheckpointState.DIVERGED)


def host_standing(
    standing: StoredState, runs: StoredRuns, last_commit: int, damaged: Collection[str] = ()
) -> StoredState:
    """Return `standing` plus what the host needs from the store: each version's outcome. Raises StoreError.

    Args:
        standing: the state that `standing_of` has read from the member's folder.
        runs: in the club's store.
        last_commit: with which the training of the stored notice ends, unless it stops early or is steered.
        damaged: the checkpoints that a run could not load.
    """
    notice = standing.notice
    if notice is None:
        return standing
    readable = [one for one in catalog(runs.store) if one.state in READABLE]
    versions = list(notice.versions)
    if not standing.entry:  # no log yet: the store may have charters that were signed without one
        standing = replace(standing, amended=followed(notice.charters, signed_charters(runs.store, notice.run_id)))
    if notice.phase is Phase.TRAINING:
        own = _proven_of(versions[-1], notice, readable, runs)
        if own:
            standing = replace(standing, has_begun=True, has_decided=True, is_given_up=False)
        last = next((one.manifest for one in own if one.manifest and is_last(one.manifest, notice, last_commit)), None)
        if last is not None:
            standing = replace(standing, has_finished=True, misses_last_decision=not standing.has_finished)
            if added := _added_steps(last, notice):
                versions[-1] = replace(versions[-1], steps=versions[-1].steps + added, last_commit=last_commit + added)
            versions[-1] = _closed(versions[-1], notice, own, runs, VersionState.DIVERGED)
        elif standing.has_new_host:  # the run of a former host cannot go on, so it ends with its newest checkpoint
            standing = replace(standing, has_finished=True)
            versions[-1] = _closed(versions[-1], notice, own, runs, VersionState.ABANDONED)
    for place, version in enumerate(versions):
        if version.is_usable and version.checkpoint in damaged:
            versions[place] = _fallen_back(version, notice, readable, runs, damaged)
        elif version.damaged and version.damaged[0] not in damaged:  # the host has asked to try it again
            versions[place] = _closed(
                version, notice, _proven_of(version, notice, readable, runs), runs, VersionState.DAMAGED
            )
    if not any(one.is_usable for one in versions) and any(one.is_usable for one in notice.versions):
        versions = list(notice.versions)  # only a backup can help, so the club goes on waiting for one
    return replace(standing, settled=tuple(versions), manifests=frozenset(one.id.folder for one in readable))


def is_last(manifest: Manifest, notice: Notice, last_commit: int) -> bool:
    """Whether the training run of a notice ends with a checkpoint, given the last commit that it has begun with."""
    return manifest.ends_early or manifest.id.commit == last_commit + _added_steps(manifest, notice)


def _added_steps(manifest: Manifest, notice: Notice) -> int:
    """Return by how many steps `tessera set` had lengthened the run of a notice when it wrote a checkpoint."""
    has_cuts = notice.settings.get("layout.majority_cuts")  # then the training may have had earlier runs
    first = notice.in_training.first_timeline if notice.in_training and has_cuts else notice.first_timeline
    if manifest.id.timeline < first:  # it is of an earlier version
        return 0
    configured = int(completed(notice.settings)[LAST_STEP])
    with contextlib.suppress(ValueError, TypeError):
        history = History.from_text(str(manifest.data_position.get(CHANGES, "")))
        return int(history.values.get(LAST_STEP, configured)) - configured
    return 0


def _proven_of(version: Version, notice: Notice, found: list[CatalogEntry], runs: StoredRuns) -> list[CatalogEntry]:
    """Return the checkpoints that a version's training has written, the newest first. Others may be forged."""
    end = min((one.first_timeline for one in notice.versions if one.number > version.number), default=math.inf)
    owners = {one.owner for one in notice.charters}
    own = [one for one in found if version.first_timeline <= one.id.timeline < end]
    return [one for one in own if one.manifest is not None and _is_proven(one.manifest, owners, runs)]


def _is_proven(manifest: Manifest, owners: Collection[str], runs: StoredRuns) -> bool:
    if manifest.seal is None or (owners and manifest.seal.owner not in owners):
        return False
    return runs.doubt(manifest, lambda: "") is None


def _closed(
    version: Version, notice: Notice, own: list[CatalogEntry], runs: StoredRuns, otherwise: VersionState
) -> Version:
    """Return the version with its best good checkpoint: the one that the last manifest names, or else the newest."""
    good = {one.id: one.manifest for one in own if one.state is CheckpointState.GOOD and one.manifest is not None}
    if not good:
        return replace(version, state=otherwise)
    best = own[0].manifest.best if own[0].manifest is not None else None
    manifest = good[best.checkpoint if best is not None and best.checkpoint in good else max(good)]
    version = replace(version, state=VersionState.FINISHED, checkpoint=manifest.id.folder, manifest=manifest.digest)
    return with_losses(replace(version, damaged=()), manifest, runs, _parent(version, notice, runs))


def _parent(version: Version, notice: Notice, runs: StoredRuns) -> Version | None:
    """The log has no losses of a version that the members have ended without the host, so its records are read."""
    parent = version_of(notice.versions, version.parent)
    if parent is not None and parent.is_usable and parent.loss is None and parent.validation.startswith("lesson"):
        with contextlib.suppress(NoCheckpointError, DamagedError):
            manifest = load_manifest(runs.store, checkpoint_of(parent))
            return with_losses(parent, manifest, runs, _parent(parent, notice, runs))
    return parent


def _fallen_back(
    version: Version, notice: Notice, found: list[CatalogEntry], runs: StoredRuns, damaged: Collection[str]
) -> Version:
    others = [one for one in _proven_of(version, notice, found, runs) if one.id.folder not in damaged]
    earlier = _closed(version, notice, others, runs, VersionState.DAMAGED)
    return replace(earlier, damaged=(*version.damaged, version.checkpoint))


def with_losses(version: Version, manifest: Manifest, runs: StoredRuns, parent: Version | None = None) -> Version:
    """Return the version with the losses and scores in the store's records of its training run. Raises StoreError."""
    naming = None
    with contextlib.suppress(DamagedError):
        naming = runs.naming(manifest)
    if naming is None:
        return version
    run = naming[0]
    validated: dict[int, CommitRecord] = {}
    pages = pages_of(runs.store, run.genesis.config_hash)
    for page in pages:
        for proven in page.read(runs.store):
            record = proven.decision.record
            if record is not None and record.validation_loss is not None and run.proves(proven):
                validated[record.step] = record
    first = validated[min(validated)] if validated and any(page.first == 1 for page in pages) else None
    last = validated.get(manifest.id.commit)
    scores = None
    if last is not None:
        before = (first or validated[min(validated)]).set_losses
        scores = Scores.of(before, last.set_losses, parent.scores if parent else None)
    loss, first_loss = (None if one is None else one.validation_loss for one in (last, first))
    return replace(version, loss=loss, first_loss=first_loss, scores=scores)


def delete_rival_manifests(store: Store, versions: Iterable[Version]) -> None:
    """Delete each manifest of a member that is not the one which the log names, so that the member fetches that one.

    This happens if the member completed a checkpoint just before it went offline, and another member wrote it again.
    Raises StoreError.
    """
    for id, named in {checkpoint_of(one): one.manifest for one in versions if one.is_usable}.items():
        with contextlib.suppress(NoCheckpointError, DamagedError):  # keepers fetch what is missing or damaged
            if load_manifest(store, id).digest != named:
                store.delete([id.manifest])


def checkpoint_of(version: Version) -> CheckpointId:
    """Return the checkpoint of a finished version."""
    id = CheckpointId.parse(version.checkpoint)
    assert id is not None, version
    return id
