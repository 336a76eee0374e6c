"""The room that versions take on the members' disks: checked before a training, and freed when one is forgotten."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from actors.interface.serve_config import PublishedCheckpoint, ServeConfig
from actors.participant.storage.state_dir import KEPT
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.errors import CheckpointError, StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.format.slices import DTYPE_BYTES
from checkpoint.load import load_manifest
from checkpoint.storage.bundles import TEXTS
from checkpoint.storage.store import Store
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import VersionState, pinned_checkpoints
from orchestrator.club.life.events import Present
from orchestrator.club.life.goals import NoRoom
from orchestrator.config.run_config import RunConfig
from orchestrator.telemetry.format.text import size
from orchestrator.telemetry.incidents.incident import names
from sharding.plan.optimizer_traits import checkpoint_values
from sharding.plan.partition import partition

AT_ONCE = 2
"""A member who is short of room keeps the newest whole checkpoint of a training, and the one that is being written."""
DATA = ".distcp"


def room_for_training(folder: Path, notice: Notice | None, quota_gb: float) -> int | None:
    """Return `Application.room`: what a member lends, less what she keeps for good. Raises StoreError."""
    if notice is None or not notice.settings.get("checkpoint.keepers"):
        return None
    store = Store.open(str(folder / KEPT))
    sizes = {path: one.size for name in store.folders() for path, one in store.files(name).items()}
    pinned = set(pinned_checkpoints(notice.versions))
    used = sum(sizes.values())
    passing = sum(
        length for path, length in sizes.items() if path.endswith(DATA) and path.partition("/")[0] not in pinned
    )
    free = store.free_bytes() or 0
    small = sum(length for path, length in sizes.items() if not path.endswith(DATA) and not path.startswith(TEXTS))
    # Every member gets the records, indexes and mail of a version. They peak at about twice what stays.
    records = 2 * small // max(1, len(notice.versions))
    return max(0, passing - records + min(free, (int(quota_gb * 1e9) or (free + used) // 2) - used))


def lack_of_room(config: RunConfig, present: Present) -> NoRoom | None:
    """Return why these machines cannot keep the checkpoints of a further version. Raises ValueError."""
    rules = config.checkpoint
    if not rules.keepers or rules.resumed is None or any(one.room is None for one in present.values()):
        return None
    manifest = load_manifest(Store.open(rules.url), rules.resumed)
    stored = sum(part.data_bytes for stage in manifest.stages for part in stage.parts)
    whole = AT_ONCE * max(stored, _bytes_with_averages(config))
    rooms: Counter[str] = Counter()
    for one in present.values():
        rooms[one.offer.person] += one.room or 0
    # Nobody keeps two copies of a part, so more room than for a whole checkpoint is of no use.
    usable = sum(min(whole, room) for room in rooms.values())
    if usable >= min(rules.keepers, len(rooms)) * whole:
        return None
    short = sorted(one.offer.name for one in present.values() if rooms[one.offer.person] < whole)
    return NoRoom(
        1.0,
        f"The next version is not trained: its checkpoints need {size(rules.keepers * whole)} on the members' disks, "
        f"which have {size(usable)} for them. Raise limits.disk_gb at {names(short)}, or let the club forget a version "
        "with `tessera trustee forget`. The club goes on answering.",
    )


def _bytes_with_averages(config: RunConfig) -> int:
    """Return the size of a checkpoint in the middle of a training. A finished version may have only the weights."""
    stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
    return DTYPE_BYTES["float32"] * sum(checkpoint_values(config, stage) for stage in stages)


def delete_forgotten(store: Store, notice: Notice) -> None:
    """Delete the weights of the forgotten versions that the present run does not hold. Raises StoreError.

    The store is a member's disk, or the club's bucket.
    """
    if all(one.state is not VersionState.FORGOTTEN for one in notice.versions):
        return
    settings = notice.settings
    held = [*ServeConfig(versions=settings.get("serve.versions", [])).numbered_versions.values()]
    held += filter(None, [PublishedCheckpoint.parse(settings.get("serve.published", ""))])
    kept = {*pinned_checkpoints(notice.versions), *(one.id.folder for one in held)}
    for id in checkpoint_ids(store):
        version = next((one for one in reversed(notice.versions) if one.first_timeline <= id.timeline), None)
        if version is None or version.state is not VersionState.FORGOTTEN or id.folder in kept:
            continue
        weights = [path for path in store.files(id.folder) if path.endswith(DATA)]
        if weights and (settings.get("checkpoint.keepers") or _is_of_club(store, id, notice)):
            store.delete(weights)


def _is_of_club(store: Store, id: CheckpointId, notice: Notice) -> bool:
    """Other runs may write to the same bucket, also those of an earlier club with the same name."""
    try:
        manifest = load_manifest(store, id)
    except StoreError:
        raise
    except CheckpointError:
        return False
    owners = {charter.owner for charter in notice.charters}
    return manifest.run == notice.run_id and manifest.seal is not None and manifest.seal.owner in owners
