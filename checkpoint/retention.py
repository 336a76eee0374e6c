"""Decides which checkpoints to keep, and deletes the others.

A participant calls `clean_up_run` and `remove_abandoned` as the run saves checkpoints. The driver also calls
`clean_up_run`, after it has copied or evaluated one.

The manifest of a checkpoint is deleted first, so no manifest ever names missing files. If the store still has it
afterwards, the files stay as well. Unfinished checkpoints are deleted when they are older than the newest good one,
or when the run has abandoned them.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from checkpoint.catalog import CatalogEntry, CheckpointState, catalog, checkpoint_ids
from checkpoint.config import CheckpointConfig
from checkpoint.encryption import awaiting_consent
from checkpoint.evaluated import spared_for_evaluation
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store

ROOM_FACTOR = 1.05
"""A checkpoint takes up to this many times the bytes of its tensors."""
MAX_COMPARED = 16
"""How many of the permanent checkpoints, beyond `keep_last`, a run still reads to compare losses or to roll back."""


@dataclass(frozen=True)
class RetentionPolicy:
    """A good checkpoint stays when one of these rules keeps it. So do the newest good one and the best one."""

    keep_last: int = 3
    """Number of newest good checkpoints to keep, at least 1."""
    keep_every_n: int = 0
    """Also keep checkpoints whose commit is a multiple of this; 0: none."""
    max_age_s: float = 0.0
    """Delete those kept by keep_every_n after this time; 0: never."""
    grace_s: float = 3600.0
    """Delete an unfinished checkpoint only if its last change was this long before the newest good manifest."""

    @classmethod
    def of(cls, rules: CheckpointConfig) -> RetentionPolicy:
        """Return the policy of a run's settings."""
        return cls(rules.keep_last, rules.keep_every_n, rules.keep_hours * 3600.0)


@dataclass(frozen=True)
class CleanupResult:
    """The checkpoints that `clean_up` deleted, and those that it could not delete."""

    removed: tuple[CheckpointId, ...]
    unfinished: tuple[CheckpointId, ...]
    """Unfinished checkpoints that were deleted."""
    undeletable: tuple[CheckpointId, ...]
    """Checkpoints whose manifest the store still has after its deletion, so their files were not deleted."""


def recent_catalog(store: Store, policy: RetentionPolicy) -> list[CatalogEntry]:
    """Return the catalog without the older permanent checkpoints, so that its cost does not grow with the run.

    Raises StoreError.
    """
    ids = checkpoint_ids(store)
    every = 0 if policy.max_age_s else policy.keep_every_n
    for_ever = [id for id in ids if every and id.commit % every == 0]
    old = set(for_ever[max(1, policy.keep_last) + MAX_COMPARED :])
    return catalog(store, ids=[id for id in ids if id not in old])


def outdated(found: Sequence[CatalogEntry], policy: RetentionPolicy, now: float) -> list[CheckpointId]:
    """Return the good and damaged checkpoints that the policy does not keep.

    Damaged checkpoints that are newer than the newest good one stay, so that users can examine them, and so do the
    newest `keep_last` of those that have diverged. Checkpoints with another format version stay, because another
    version of Tessera can use them.

    Args:
        found: all checkpoints in the store.
        policy: the rules.
        now: seconds since 1970.
    """
    ordered = sorted(found, key=lambda entry: entry.id, reverse=True)
    good = [entry for entry in ordered if entry.state is CheckpointState.GOOD]
    if not good:
        return []
    keep = {entry.id for entry in good[: max(1, policy.keep_last)]}
    # Each of these manifests names the checkpoint with the lowest validation loss so far, which stays too.
    named = [entry.manifest.best for entry in good if entry.id in keep and entry.manifest is not None]
    keep |= {best.checkpoint for best in named if best is not None and best.checkpoint is not None}
    for entry in good:
        age = now - (entry.manifest.created if entry.manifest is not None else now)
        is_periodic = policy.keep_every_n and entry.id.commit % policy.keep_every_n == 0
        has_expired = 0 < policy.max_age_s < age
        if is_periodic and not has_expired:
            keep.add(entry.id)
    diverged = [entry.id for entry in ordered if entry.state is CheckpointState.DIVERGED]
    readable = [entry.id for entry in ordered if entry.state in (CheckpointState.GOOD, CheckpointState.DAMAGED)]
    return [id for id in readable if id < good[0].id and id not in keep] + diverged[max(1, policy.keep_last) :]


def clean_up(
    store: Store, policy: RetentionPolicy, now: float, busy: Collection[CheckpointId] = (), *, deep: bool = False
) -> CleanupResult:
    """Delete the checkpoints that the policy does not keep, and old unfinished ones.

    Args:
        store: the store to clean up.
        policy: the rules.
        now: seconds since 1970.
        busy: checkpoints that are being written or read; they always stay.
        deep: verify every byte. Without it, a checkpoint counts as good when all its files exist.

    Raises StoreError; some checkpoints may be deleted already.
    """
    entries = catalog(store, deep=True) if deep else recent_catalog(store, policy)
    removed = []
    kept_back = []
    for id in outdated(entries, policy, now):
        if id in busy:
            continue
        store.delete([id.manifest])
        if store.exists(id.manifest):
            kept_back.append(id)
            continue
        store.delete_folder(id.folder)
        removed.append(id)
    return CleanupResult(tuple(removed), _remove_unfinished(store, entries, policy, busy), tuple(kept_back))


def clean_up_run(
    store: Store,
    rules: CheckpointConfig,
    run: str,
    now: float,
    busy: Collection[CheckpointId],
    named: Sequence[CheckpointId] = (),
) -> int:
    """Delete the checkpoints that are not kept, of a run and of those that it continues; return their number.

    If the disk has no room for another checkpoint, first delete those that wait for an evaluation, and then lower
    `keep_last` step by step. Otherwise the run could never save again.

    Args:
        store: the run's store.
        rules: its settings.
        run: its id.
        now: seconds since 1970.
        busy: checkpoints that stay in any case.
        named: sealed (encrypted) checkpoints that are known to be the run's, the newest last. The last `keep_last`
            stay, so that newer checkpoints which somebody has forged in the store cannot get them deleted.
    """
    policy = RetentionPolicy.of(rules)
    entries = recent_catalog(store, policy)
    manifests = [entry.manifest for entry in entries if entry.manifest]
    waiting = spared_for_evaluation(store, entries, rules)
    # Never deleted: busy and pinned checkpoints, those that are not this run's to delete, and sealed ones whose export
    # waits for the trustees.
    spared = {*busy, *rules.pinned_ids, *(manifest.id for manifest in manifests if not rules.may_delete(manifest, run))}
    if any(manifest.seal for manifest in manifests):
        spared |= awaiting_consent(store)
    needed = ROOM_FACTOR * max((manifest.tensor_bytes for manifest in manifests if manifest.run == run), default=0)
    deleted = 0
    while True:
        deleted += len(clean_up(store, policy, now, busy={*spared, *waiting, *named[-policy.keep_last :]}).removed)
        free = store.free_bytes()
        fewer = min(policy.keep_last, len(manifests)) - 1
        if free is None or free >= needed or (fewer < 1 and not waiting):
            return deleted
        if waiting:
            waiting = set()
        else:
            policy = replace(policy, keep_last=fewer)


def remove_abandoned(
    store: Store, policy: RetentionPolicy, begun: CheckpointId, failed: CheckpointId | None = None
) -> tuple[CheckpointId, ...]:
    """Delete the unfinished checkpoints before the one that the run has `begun`, and return them.

    The newest checkpoint before `begun` stays, because a slow member may be writing its manifest just now. It is
    deleted too if it, or a later one, is known to have `failed`. Raises StoreError.
    """
    earlier = [entry for entry in recent_catalog(store, policy) if entry.id < begun]
    removed = []
    for entry in earlier:
        is_abandoned = entry is not earlier[0] or (failed is not None and entry.id <= failed)
        if is_abandoned and entry.state is CheckpointState.UNFINISHED and not store.exists(entry.id.manifest):
            store.delete_folder(entry.id.folder)
            removed.append(entry.id)
    return tuple(removed)


def _remove_unfinished(
    store: Store, entries: Sequence[CatalogEntry], policy: RetentionPolicy, busy: Collection[CheckpointId]
) -> tuple[CheckpointId, ...]:
    """Delete the unfinished checkpoints that precede the newest good one and last changed `grace_s` before it."""
    newest = next((entry.id for entry in entries if entry.state is CheckpointState.GOOD), None)
    info = store.info(newest.manifest) if newest is not None else None
    if newest is None or info is None or info.modified is None:
        return ()
    removed = []
    for entry in entries:
        if entry.state is not CheckpointState.UNFINISHED or entry.id > newest or entry.id in busy:
            continue
        times = [file.modified for file in store.files(entry.id.folder).values()]
        unchanged = all(time is not None and time < info.modified - policy.grace_s for time in times)
        if unchanged and not store.exists(entry.id.manifest):  # it may have been completed since the listing
            store.delete_folder(entry.id.folder)
            removed.append(entry.id)
    return tuple(removed)
