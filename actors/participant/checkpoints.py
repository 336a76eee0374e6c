"""Does a participant's work on whole checkpoints: lists those in the store, writes manifests, and deletes old ones.

Shards write a checkpoint's *parts*, and each finished stage yields a *receipt* that describes its files. The step
protocol then has a participant write the manifest from these receipts, which completes the checkpoint:

    SavePart (`make_room`) -> FinalizeStage (`finalize`) -> StageFinalized (`with_header`) -> CommitCheckpoint

The branches below are for these kinds of store:

- A shared folder or bucket. The run *claims* it against other runs, and the manifest's writer deletes old checkpoints.
- With `checkpoint.keepers`, each member has its own folder, and `KeepingDriver` copies files among them and deletes old
  ones. The manifest waits for enough copies. Two members may write different manifests, which are then *rivals*.
- `checkpoint.is_on_nodes` is that case on one Ray cluster, where `NodeKeeping` can also read the driver's folder.
- Either store may be *sealed*: the checkpoints are encrypted, trustees have their keys, and writers sign the manifests.

A *holding* says which layers a member has held, and a *mark* records that in the store. A checkpoint's *place* is its
(timeline, commit). The run has *named* a checkpoint once the hash of its manifest was decided or announced.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import socket
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from actors.interface.errors import StoreUnusableError
from actors.interface.seal_terms import seal_terms
from actors.interface.spec import ParticipantSpec
from actors.participant.keeping_driver import KeepingDriver
from actors.participant.manifest_header import ManifestHeader, split_header
from actors.participant.node_keeping import NodeKeeping
from actors.participant.sealed_checkpoints import SealedCheckpoints, last_provable
from actors.run_events.base import RunEvent
from actors.run_events.checkpoints import CheckpointCompleted, CheckpointsNotListed
from actors.run_events.shares import HoldingsNotRecorded
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import NO_CHECKPOINT
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events
from actors.steps.shared.best_step_rules import best_in_manifest
from actors.steps.shared.held_layers import holdings_of
from actors.steps.shared.named_manifests import known_manifests
from actors.steps.shared.remembered_losses import losses_in_manifest
from checkpoint.catalog import CheckpointState, inspect
from checkpoint.commit import commit
from checkpoint.format.best_step import BEST, BestStep
from checkpoint.format.errors import CheckpointError, StoreError
from checkpoint.format.holdings import Holding
from checkpoint.format.manifest import BOUNDARIES, CHANGES, LOSSES, MIX_START, VERSION, Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.format.receipts import PartReceipt, StageReceipt
from checkpoint.format.seal import SEALED_VERSION
from checkpoint.kept import data_files, metadata_file
from checkpoint.retention import RetentionPolicy, clean_up_run, recent_catalog, remove_abandoned
from checkpoint.storage.claim_lease import RENEWAL_S, is_owner, renew
from checkpoint.storage.holding_marks import HOLDINGS, marks_of, stored_marks, write_marks
from checkpoint.storage.retry import PATIENT
from checkpoint.storage.rights import probe_rights
from checkpoint.storage.run_claims import check_writable, read_claims
from checkpoint.storage.store import Store
from sharding.codecs.formats import codec_method
from sharding.extensions import Hook
from sharding.plan.partition import partition
from sharding.plan.steering import Steering

log = logging.getLogger(__name__)

CLEANERS = 3
"""This many guests of each stage clean the store after a failed checkpoint. Guests may lack the right to delete, so all
writers that are not guests clean too.
"""
_POSITION_NOTES: Hook[Callable[[ParticipantSpec], dict[str, Any]]] = Hook(
    "actors", "participant_hooks", "position_notes"
)
"""Further entries of a manifest's `data_position`. All who complete a checkpoint must get the same ones."""


@dataclass(eq=False, repr=False)
class RunCheckpoints:
    """Carries out the step protocol's effects on checkpoints. Calls to the store run in threads."""

    spec: ParticipantSpec
    """The participant, with the run's store."""
    protocol: StepProtocol
    """The step protocol of the participant; its decision and view are saved with the checkpoint."""
    tell: Callable[[events.Event], None]
    """Takes events for the protocol."""
    report: Callable[[RunEvent], None]
    """Called with events for the user."""
    records: Sequence[CommitRecord]
    """The commit records of the decided steps; the newest last."""
    sealed: SealedCheckpoints | None = None
    """The sealed store of a run with trustees."""
    keeping: KeepingDriver | None = field(default=None, kw_only=True)
    """The driver of the keeping protocol, in a run whose members keep its checkpoints."""
    _marks: set[str] = field(default_factory=set)
    """The marks of holdings that are known to be in the store."""
    _marking: asyncio.Lock = field(default_factory=asyncio.Lock)
    _committing: set[tuple[int, effects.CommitCheckpoint]] = field(default_factory=set)
    """The manifests that are being written, each with its *attempt*: how often a leader had ordered a checkpoint
    anew."""
    _begun: tuple[int, int] = NO_CHECKPOINT
    """The newest checkpoint of which this participant has begun to write a part."""

    async def list_whole(self) -> None:
        """List the checkpoints that have all their files; `CheckpointsListed` answers, unless the store fails."""
        try:
            if isinstance(self.keeping, NodeKeeping):
                self.tell(events.CheckpointsListed(await self.keeping.whole_checkpoints(), ()))
                return
            listing = await asyncio.to_thread(_listed, self.spec.checkpoint.url, _policy(self.spec))
            # Leave out checkpoints whose files have been missing for so long that the run takes an older one.
            if (keeping := self.keeping) is not None:
                usable = tuple(place for place in listing.found if not keeping.is_given_up(CheckpointId(*place)))
                listing = events.CheckpointsListed(
                    usable, tuple(manifest for manifest in listing.manifests if manifest[:2] in usable)
                )
            # A club's member announces the manifests on its disk, since it may have the only copy.
            if self.sealed is not None and self.protocol.context.absence.announces_stored_checkpoints:
                await self.sealed.announce_signed(
                    [manifest for manifest in listing.manifests if not self._has_rival(*manifest)]
                )
        except Exception as error:
            self.report(CheckpointsNotListed(str(error) or type(error).__name__))
            return
        # List the run's newest checkpoint even if its manifest has not arrived here, so that no rollback skips it.
        if keeping is not None and (awaited := keeping.awaited_manifest()) and awaited[:2] not in listing.found:
            listing = events.CheckpointsListed((awaited[:2], *listing.found), (awaited, *listing.manifests))
        self.tell(listing)

    async def record_holdings(self, holdings: Sequence[Holding]) -> None:
        """Write the marks that the store lacks. On failure, warn the user; the next manifest records them anyway."""
        async with self._marking:
            try:
                await asyncio.to_thread(self._write_marks, set(marks_of(holdings)))
            except Exception as error:
                self.report(HoldingsNotRecorded(str(error) or type(error).__name__))

    def _write_marks(self, marks: set[str]) -> None:
        if marks - self._marks:
            store = Store.open(self.spec.checkpoint.url or self.spec.checkpoint.resume, PATIENT)
            self._marks = self._marks or stored_marks(store)
            write_marks(store, sorted(marks - self._marks))
            self._marks |= marks

    async def finalize(self, effect: effects.FinalizeStage, execute: Callable[[effects.FinalizeStage], None]) -> None:
        """Pass the effect to the shards once the other replicas' index files are here, or answer with `SaveFailed`."""
        assert self.keeping is not None
        folder = CheckpointId(effect.timeline, effect.commit).stage(self.protocol.context.me.stage)
        attempt = self.protocol.context.saved.orders
        try:
            parts = [PartReceipt.from_json(json.loads(receipt)) for receipt in effect.receipts]
            await self.keeping.until_kept([], [f"{folder}/{part.index_file}" for part in parts])
        except ValueError as error:
            self._fail(attempt, events.SaveFailed(effect.timeline, effect.commit, str(error)))
        else:
            execute(effect)

    def _fail(self, attempt: int, failure: events.SaveFailed) -> None:
        """Tell the protocol that a save has failed, unless a later attempt on a Ray cluster has replaced it.

        There, an old attempt may still wait for the files of a lost node. Its failure must not end the new attempt.
        """
        saved = self.protocol.context.saved
        is_replaced = attempt != saved.orders or (failure.timeline, failure.commit) < self._begun
        if not (self.spec.checkpoint.is_on_nodes and is_replaced):
            self.tell(failure)

    async def make_room(self, effect: effects.SavePart) -> None:
        """Clean the store when a checkpoint begins and the one before it has not been completed.

        Otherwise only a complete checkpoint leads to deletions, and a store that is full would never get one.
        """
        context = self.protocol.context
        rules = self.spec.checkpoint
        before = self._begun
        self._begun = (effect.timeline, effect.commit)
        is_cleaner = not rules.keepers and (effect.part < CLEANERS or not self.spec.mesh.joins)
        if not (is_cleaner and context.saved.newest_checkpoint < before < self._begun):
            return
        begun = CheckpointId(*self._begun)
        failed = CheckpointId(*before) if context.saved.failed_checkpoint == before else None
        named = sorted(CheckpointId(*place) for place in known_manifests(context))
        best = _best_checkpoints(context.best)

        def clean() -> None:
            store = Store.open(rules.url)
            _check_owner(self.spec, store)
            remove_abandoned(store, _policy(self.spec), begun, failed)
            _clean_up(self.spec, store, begun, best, named)

        try:
            await asyncio.to_thread(clean)
        except Exception as error:  # an error of any store library must not end the training
            log.info("Abandoned checkpoints stay in the store for now: %s", error)

    def with_header(self, event: events.StageFinalized) -> events.StageFinalized:
        """Return the event for the protocol. With keepers, the receipt of stage 0 carries the manifest's header."""
        context = self.protocol.context
        if not self.spec.checkpoint.keepers or context.me.stage != 0:
            return event
        header = ManifestHeader.of(self.spec, self._protocol_state(event.commit), time.time())
        return replace(event, receipt=header.attached_to(event.receipt))

    async def commit(self, effect: effects.CommitCheckpoint) -> None:
        """Write the manifest, and delete old checkpoints; `CheckpointCommitted` or `SaveFailed` answers.

        The protocol repeats an effect whose answer is late. Repeats are ignored while the first one is under way,
        because each would take another thread if the store hangs.
        """
        work = (self.protocol.context.saved.orders, effect)
        if work in self._committing:
            return
        self._committing.add(work)
        try:
            await self._commit(effect)
        finally:
            self._committing.remove(work)

    async def _commit(self, effect: effects.CommitCheckpoint) -> None:
        place = (effect.timeline, effect.commit)
        context = self.protocol.context
        state = self._protocol_state(effect.commit)
        sign = self.sealed.manifest_signer() if self.sealed is not None else None
        named = [CheckpointId(*known) for known in known_manifests(context)] if sign else []
        is_kept = bool(self.spec.checkpoint.keepers)
        attempt = context.saved.orders
        try:
            header, receipts = split_header(effect.receipts) if is_kept else (None, effect.receipts)
            if header is not None and BEST in state and effect.commit == context.last_step:
                # Each writer has waited for the last validation, which may have come after the header.
                header = replace(header, protocol=header.protocol | {BEST: state[BEST]})
            if self.keeping is not None:
                parts = _files_by_part(CheckpointId(*place), receipts)
                await self.keeping.until_kept(parts, [first for first, *_ in parts])
            completed = await asyncio.to_thread(
                commit_checkpoint,
                self.spec,
                *place,
                receipts,
                state,
                sign=sign,
                named=named,
                decided=context.best,
                steering=context.setup.steering,
                header=header,
            )
            if self.keeping is not None:
                await self.keeping.until_spread(CheckpointId(*place).manifest)
        except Exception as error:  # an error of any store library costs this checkpoint, and nothing else
            self._fail(attempt, events.SaveFailed(*place, str(error) or type(error).__name__))
            return
        digest = bytes.fromhex(completed.manifest)
        if not self._has_rival(*place, digest):  # otherwise the members with the rival manifest announce theirs
            self.report(completed)
            self.tell(events.CheckpointCommitted(*place, digest))

    def _protocol_state(self, commit_number: int) -> dict[str, Any]:
        """Return the step protocol's state that the manifest of this commit stores."""
        context = self.protocol.context
        state: dict[str, Any] = {"slot": context.decision.slot, "view": context.view.number}
        state[HOLDINGS] = marks_of(holdings_of(context.decision, context.setup.layers).entries)
        if (loss := loss_at(self.records, commit_number)) is not None:
            state["loss"] = loss
        if (best := best_in_manifest(context, commit_number)) is not None:
            state[BEST] = best.to_json()
        if self.spec.train.max_spike_rollbacks:
            state[LOSSES] = losses_in_manifest(context, commit_number)
        return state

    def _has_rival(self, timeline: int, commit: int, digest: bytes) -> bool:
        """Whether more members have a different manifest of this checkpoint; see `KeepingDriver.has_rival`."""
        return bool(digest and self.keeping and self.keeping.has_rival(CheckpointId(timeline, commit), digest))


def _files_by_part(id: CheckpointId, receipts: Sequence[bytes]) -> list[list[str]]:
    """Return the paths of each part of a checkpoint, its index first. Raises ValueError.

    Torch's metadata of a stage counts as a part of one file.
    """
    stages = [StageReceipt.from_json(json.loads(receipt)) for receipt in receipts]
    metadata = [[f"{id.stage(stage.stage)}/{metadata_file(stage.dcp, kept=True)}"] for stage in stages if stage.dcp]
    return metadata + [
        [f"{id.stage(stage.stage)}/{part.index_file}", *data_files(id, stage.stage, part)]
        for stage in stages
        for part in stage.parts
    ]


def check_store(spec: ParticipantSpec) -> None:
    """Check that this machine can write to the store that the driver has claimed for the run.

    Raises StoreUnusableError.
    """
    url = spec.checkpoint.url
    if not url or spec.checkpoint.is_only_at_sites:
        return
    try:
        store = Store.open(url)
        if spec.checkpoint.is_sealed and not store.is_local:
            probe_rights(store, spec.name)
        else:
            check_writable(store, spec.name)
        is_claimed = spec.checkpoint.is_on_nodes or spec.run_id in read_claims(store)
    except StoreError as error:
        raise StoreUnusableError(f"{spec.name} cannot save checkpoints to checkpoint.url={url}: {error}") from error
    if not is_claimed:
        raise StoreUnusableError(
            f"checkpoint.url={url} is another folder on {socket.gethostname()} than on the machine of the driver. Use "
            "one that all machines share, such as a network file system or s3://"
        )


def commit_checkpoint(
    spec: ParticipantSpec,
    timeline: int,
    commit_number: int,
    receipts: Sequence[bytes],
    protocol: Mapping[str, Any],
    *,
    sign: Callable[[Store, Manifest], None] | None = None,
    named: Sequence[CheckpointId] = (),
    decided: BestStep | None = None,
    steering: Steering | None = None,
    header: ManifestHeader | None = None,
) -> CheckpointCompleted:
    """Write the manifest of a checkpoint whose stages are complete, and delete the checkpoints that are not kept.

    Args:
        spec: of the participant that writes.
        timeline: of the checkpoint.
        commit_number: of the checkpoint.
        receipts: of all stages, in order.
        protocol: state of the step protocol, saved with the checkpoint.
        sign: stores the writer's signature of a sealed manifest.
        named: earlier sealed checkpoints that are known to be the run's, the newest last.
        decided: the best step of the newest decision, whose checkpoint stays.
        steering: with the changes that the run has decided.
        header: the one that all writers use; by default the participant's own, with `protocol`.

    Raises CheckpointError (a ValueError), or ValueError for a malformed receipt.
    """
    store = Store.open(spec.checkpoint.url, PATIENT)
    id = CheckpointId(timeline, commit_number)
    if not spec.checkpoint.keepers:
        _check_owner(spec, store)
    stages = tuple(StageReceipt.from_json(json.loads(receipt)) for receipt in receipts)
    header = header or ManifestHeader.of(spec, protocol, time.time())
    rules = spec.checkpoint
    manifest = Manifest(
        id,
        spec.run_id,
        header.created,
        stages,
        header.config,
        data_position=_data_position(spec, spec.steering if steering is None else steering, commit_number),
        random={"seed": spec.train.seed},
        protocol=header.protocol,
        layout=header.layout,
        version=SEALED_VERSION if rules.is_sealed else VERSION,
        seal=seal_terms(spec),
    )
    # If a manifest is here already, its writer was lost before it could announce it. Keep the stages that it lists.
    if rules.keepers and (earlier := inspect(store, id)).state is CheckpointState.GOOD and earlier.manifest:
        manifest = replace(manifest, stages=earlier.manifest.stages)
    stored = commit(store, manifest) if sign is None else _commit_signed(store, manifest, sign)
    parts = sum(len(stage.parts) for stage in stages)
    named_hash = stored.digest if stored.seal or rules.is_on_nodes else ""
    done = CheckpointCompleted(id.folder, stored.tensor_bytes, parts, 0, manifest=named_hash)
    if rules.keepers:  # each member deletes its own files, once the run has named this checkpoint
        return done
    try:
        best = _best_checkpoints(manifest.best) + _best_checkpoints(decided)
        return replace(done, deleted=_clean_up(spec, store, id, best, sorted({*named, id})))
    except Exception as error:  # the checkpoint is complete nevertheless
        return replace(done, clean_up_error=str(error))


def _best_checkpoints(best: BestStep | None) -> list[CheckpointId]:
    return [best.checkpoint] if best is not None and best.checkpoint is not None else []


def _commit_signed(store: Store, manifest: Manifest, sign: Callable[[Store, Manifest], None]) -> Manifest:
    """Sign and then write a manifest, so that no crash leaves one without its proof.

    Raises CheckpointError if the store already has a manifest with other parts.
    """
    sign(store, manifest)
    stored = commit(store, manifest)
    if (stored.stages, stored.seal, stored.data_position) != (manifest.stages, manifest.seal, manifest.data_position):
        raise CheckpointError(
            f"{manifest.id.manifest} is there already, with other parts than the replicas have named."
        )
    if stored.digest != manifest.digest:
        sign(store, stored)
    return stored


def _check_owner(spec: ParticipantSpec, store: Store) -> None:
    """Raise StoreError if another run has taken the store, because this one could not reach it for too long."""
    claims = read_claims(store)
    if not is_owner(claims, spec.run_id, spec.checkpoint.first_timeline):
        newest = max(claims.values(), key=lambda claim: claim.first_timeline, default=None)
        taker = f"run {newest.run} has taken" if newest is not None else "somebody has deleted this run's file in"
        raise StoreError(f"{taker} checkpoint.url={spec.checkpoint.url}. This run saves nothing more there.")


async def keep_claim(spec: ParticipantSpec, is_responsible: Callable[[], bool]) -> None:
    """Renew the run's claim of its store while this participant is responsible for it."""
    guest = spec.name if spec.mesh.joins else ""
    while spec.checkpoint.url and not spec.checkpoint.keepers:
        await asyncio.sleep(RENEWAL_S)
        if is_responsible():
            with contextlib.suppress(StoreError):  # the next attempt may reach the store
                store = Store.open(spec.checkpoint.url)
                await asyncio.to_thread(renew, store, spec.run_id, spec.checkpoint.first_timeline, guest)


def _policy(spec: ParticipantSpec) -> RetentionPolicy:
    return RetentionPolicy.of(spec.checkpoint)


def _clean_up(
    spec: ParticipantSpec,
    store: Store,
    newest: CheckpointId,
    best: Collection[CheckpointId] = (),
    named: Sequence[CheckpointId] = (),
) -> int:
    """Delete the checkpoints that are not kept, of this run and of those that it continues; return their number."""
    spared = {newest, *best}
    if not spec.site.starts_all and spec.checkpoint.resumed:  # a restarting site reads this manifest again
        spared.add(spec.checkpoint.resumed)
    if spec.checkpoint.is_sealed:
        spared.update(last_provable(store, spec.run_id))
    return clean_up_run(store, spec.checkpoint, spec.run_id, time.time(), spared, named)


def loss_at(records: Sequence[CommitRecord], commit_number: int) -> float | None:
    """Return the training loss of a commit's parameters, or of the step before if the next one is not decided yet."""
    for record in reversed(records):
        if commit_number in (record.step, record.commit) and record.loss is not None:
            return record.loss
    return None


def whole_checkpoints(url: str, policy: RetentionPolicy | None = None) -> tuple[tuple[int, int], ...]:
    """Return (timeline, commit) of the checkpoints at `url` that have all their files.

    With the run's `policy`, old ones that stay for ever are left out. Raises StoreError.
    """
    return _listed(url, policy or RetentionPolicy()).found


def _listed(url: str, policy: RetentionPolicy) -> events.CheckpointsListed:
    found = recent_catalog(Store.open(url), policy) if url else []
    good = {
        (entry.id.timeline, entry.id.commit): entry.manifest for entry in found if entry.state is CheckpointState.GOOD
    }
    sealed = tuple(
        (*place, bytes.fromhex(manifest.digest)) for place, manifest in good.items() if manifest and manifest.seal
    )
    return events.CheckpointsListed(tuple(good), sealed)


def _data_position(spec: ParticipantSpec, steering: Steering, commit_number: int) -> dict[str, Any]:
    """Return a manifest's `data_position`: how far the run has read its data at this commit, and its changes."""
    # All writers of a manifest must get the same position. Only some may know of a change of settings at this very
    # commit, so only earlier changes count.
    steering = steering.after(change for change in steering.changes if change.step < commit_number)
    position = {"step": commit_number, "samples": steering.sample_at(commit_number), "fingerprint": spec.fingerprint}
    if history := steering.history_at(commit_number):
        position[CHANGES] = history.to_text()
    if history.mixes:
        position[MIX_START] = history.mixes[-1][0]
    if spec.layout.stages > 1 and codec_method(spec.codec.name).has_ratio:
        stages = partition(spec.model, spec.layout.stages, spec.layout.layers_per_stage)
        position[BOUNDARIES] = [stage.last_layer for stage in stages[:-1]]
    for notes in _POSITION_NOTES.all():
        position |= notes(spec)
    if spec.model.pretrained_hash:
        position["fine_tuning"] = True
    return position
