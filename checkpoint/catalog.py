"""Lists the checkpoints in a store with their states, and finds the newest good one.

Resuming, exporting and retention all need to know which checkpoints are usable. A checkpoint can be intact and still
useless, because the training had diverged. So its loss is also compared with the lowest loss of the older checkpoints
that have the same data and the same loss settings. After a loss of 2.0, the limit is 1.5 * 2.0 + 1.0 = 4.0.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import Enum
from itertools import takewhile

from checkpoint.format.errors import DamagedError, NoCheckpointError, UnsupportedVersionError
from checkpoint.format.manifest import BOUNDARIES, MIX_START, OPEN, Manifest
from checkpoint.format.names import CheckpointId, data_file
from checkpoint.format.receipts import PartReceipt
from checkpoint.kept import is_kept, metadata_file
from checkpoint.load import load_manifest
from checkpoint.loss_settings import changed_setting, depends_on_rows, sections_of
from checkpoint.storage.store import FileInfo, Store
from checkpoint.verify import verify

# A loss above LOSS_FACTOR times the lowest one plus LOSS_MARGIN, in nats, has diverged. Lower values skip
# checkpoints after a few difficult batches; higher ones resume from parameters that have lost what they had learned.
LOSS_FACTOR = 1.5
LOSS_MARGIN = 1.0

FINE_TUNING_MARGIN = 4.0
"""The margin for a pretrained model. Its loss is low, and a step may count only the tokens of a few answers."""


class CheckpointState(Enum):
    """The state of a checkpoint's folder."""

    GOOD = "good"
    """The manifest is valid and all files exist. After verification, their contents match their hashes as well."""
    DAMAGED = "damaged"
    """There is a manifest, but a file is missing or changed."""
    DIVERGED = "diverged"
    """The files are good, but the loss is far above that of an earlier checkpoint, or values are not finite."""
    UNFINISHED = "unfinished"
    """There is no manifest: the checkpoint is being written, or its writers stopped early."""
    UNSUPPORTED = "unsupported"
    """The manifest has a format version that this version of Tessera cannot read."""


@dataclass(frozen=True)
class CatalogEntry:
    """A checkpoint's folder and its state."""

    id: CheckpointId
    state: CheckpointState
    manifest: Manifest | None
    """The manifest; None when there is no readable one."""
    problems: tuple[str, ...] = ()
    """A sentence for each problem; it names the file, and with it stage and part."""


def catalog(store: Store, *, deep: bool = False, ids: Sequence[CheckpointId] | None = None) -> list[CatalogEntry]:
    """Return all checkpoints, or those of `ids`, newest first. `deep` verifies every byte. Raises StoreError."""
    entries = []
    # Fingerprint of the data -> the checkpoints that have set a new lowest loss on it, oldest first.
    lows: dict[str, list[tuple[float, Manifest]]] = {}
    previous: Manifest | None = None
    # Walk from the oldest checkpoint, and judge each against the lows before it. A change of the loss settings forgets
    # all lows, and a rollback forgets those of the commits that it has undone.
    for id in reversed(checkpoint_ids(store) if ids is None else ids):
        entry = inspect(store, id, deep=deep)
        if entry.manifest is not None:
            if previous is not None and not _has_same_loss(previous, entry.manifest):
                lows.clear()
            previous = entry.manifest
        for earlier in lows.values():
            while earlier and earlier[-1][1].id.commit > id.commit:  # a rollback has undone this low
                earlier.pop()
        entries.append(_with_loss_judged(entry, [earlier[-1][1] for earlier in lows.values() if earlier]))
        if (manifest := entry.manifest) is not None and manifest.loss is not None:
            earlier = lows.setdefault(repr(manifest.data_position.get("fingerprint")), [])
            if manifest.loss < (earlier[-1][0] if earlier else math.inf):
                earlier.append((manifest.loss, manifest))
    return entries[::-1]


def checkpoint_ids(store: Store) -> list[CheckpointId]:
    """Return the ids of all checkpoints that have a folder, newest first. Raises StoreError."""
    parsed = [CheckpointId.parse(name) for name in store.folders()]
    return sorted((id for id in parsed if id is not None), key=lambda id: (id, id.letter), reverse=True)


def inspect(store: Store, id: CheckpointId, *, deep: bool = False) -> CatalogEntry:
    """Return the state of one checkpoint. `deep` verifies every byte. Raises StoreError."""
    try:
        manifest = load_manifest(store, id)
    except NoCheckpointError as error:
        return CatalogEntry(id, CheckpointState.UNFINISHED, None, (str(error),))
    except DamagedError as error:
        return CatalogEntry(id, CheckpointState.DAMAGED, None, (str(error),))
    except UnsupportedVersionError as error:
        return CatalogEntry(id, CheckpointState.UNSUPPORTED, None, (str(error),))
    if missing := tuple(missing_files(store, manifest)):
        return CatalogEntry(manifest.id, CheckpointState.DAMAGED, manifest, missing)
    errors = list(verify(store, manifest)) if deep else []
    state = CheckpointState.DIVERGED if errors else CheckpointState.GOOD
    if any(isinstance(error, DamagedError) for error in errors):
        state = CheckpointState.DAMAGED
    return CatalogEntry(manifest.id, state, manifest, tuple(map(str, errors)))


def is_far_above(loss: float, lowest: float, *, fine_tuning: bool = False) -> bool:
    """Whether a loss means that the training has diverged since it was at `lowest`. Mere noise is smaller."""
    margin = FINE_TUNING_MARGIN if fine_tuning else LOSS_MARGIN
    # This is LOSS_FACTOR * lowest + margin, in a form that also suits a negative custom loss. `not <=` catches NaN.
    return not loss <= lowest + (LOSS_FACTOR - 1) * abs(lowest) + margin


def _with_loss_judged(entry: CatalogEntry, older: Iterable[Manifest]) -> CatalogEntry:
    """Return the entry, as diverged if its loss is far above a comparable one. `older` has the newest first."""
    manifest = entry.manifest
    if entry.state is not CheckpointState.GOOD or manifest is None or manifest.loss is None:
        return entry
    # Two kinds of loss prove nothing: an open run's is reported by strangers, and one that `depends_on_rows` changes
    # with the data as much as with the parameters.
    if manifest.data_position.get(OPEN) or depends_on_rows(sections_of(manifest.config)):
        return entry
    # Steps with another loss may have raised this one, so nothing before them counts.
    since_change = takewhile(lambda earlier: _has_same_loss(earlier, manifest), older)
    comparable = [earlier for earlier in since_change if _data_of(earlier) == _data_of(manifest)]
    losses = {earlier.loss: earlier.id.folder for earlier in comparable if earlier.loss is not None}
    fine_tuning = bool(manifest.data_position.get("fine_tuning"))
    if not losses or not is_far_above(manifest.loss, min(losses), fine_tuning=fine_tuning):
        return entry
    problem = (
        f"checkpoint {entry.id.folder} has a loss of {manifest.loss:.3g}, far above {min(losses):.3g} of "
        f"{losses[min(losses)]}: the training had diverged."
    )
    return replace(entry, state=CheckpointState.DIVERGED, problems=(problem,))


def _has_same_loss(older: Manifest, newer: Manifest) -> bool:
    """Whether two checkpoints agree in the codec's boundaries and in all settings on which the loss depends."""
    if older.data_position.get(BOUNDARIES) != newer.data_position.get(BOUNDARIES):
        return False
    return older.config == newer.config or not changed_setting(sections_of(older.config), sections_of(newer.config))


def _data_of(manifest: Manifest) -> tuple[object, ...]:
    """Return what two checkpoints have in common if their losses can be compared."""
    return tuple(map(manifest.data_position.get, ("fingerprint", MIX_START, OPEN)))


def _older_manifests(store: Store, ids: Sequence[CheckpointId], commit: int) -> Iterator[Manifest]:
    """Yield the manifests that have led to a commit, newest first.

    Skip those of later commits. The run has gone back from them, and may need long to regain their loss.
    """
    for id in ids:
        if id.commit > commit:
            continue
        commit = id.commit
        with contextlib.suppress(NoCheckpointError, DamagedError, UnsupportedVersionError):
            yield load_manifest(store, id)


def newest_good(
    store: Store, *, deep: bool = False, skip: Callable[[CheckpointId], bool] | None = None
) -> tuple[Manifest, list[CatalogEntry]]:
    """Return the newest good checkpoint, and the newer ones that cannot be used or have diverged.

    Args:
        deep: verify every byte. Without it, damage inside files is only detected when a `Reader` reads them; the caller
            then calls again with `skip`.
        skip: returns True for checkpoints that are known to be damaged.

    Raises:
        NoCheckpointError: there is no good checkpoint; the message names a problem of the newest.
        StoreError: the store fails.
    """
    rejected: list[CatalogEntry] = []
    ids = checkpoint_ids(store)
    for place, id in enumerate(ids, 1):
        if skip is not None and skip(id):
            continue
        entry = _with_loss_judged(inspect(store, id, deep=deep), _older_manifests(store, ids[place:], id.commit))
        if entry.state is CheckpointState.GOOD and entry.manifest is not None:
            return entry.manifest, rejected
        rejected.append(entry)
    if not rejected:
        raise NoCheckpointError("there is no checkpoint.")
    raise NoCheckpointError(f"none of {len(rejected)} checkpoints can be used. The newest: {rejected[0].problems[0]}")


def next_timeline(store: Store) -> int:
    """Return the first unused timeline, for a run that resumes from a checkpoint of this store. Raises StoreError."""
    return max((id.timeline for id in checkpoint_ids(store)), default=-1) + 1


def missing_files(store: Store, manifest: Manifest) -> list[str]:
    """Return a sentence for every file that is missing or has the wrong size, by one listing and without reading.

    For the data files of a part only the sum of their sizes is compared, because the receipt does not have the size of
    each. In a store on the members' disks (see `kept`), data files are not checked, since others may have them. Raises
    StoreError.
    """
    listing = store.files(manifest.id.folder)
    kept = is_kept(store)
    problems: list[str | None] = []
    for stage in manifest.stages:
        folder = manifest.id.stage(stage.stage)
        small = {metadata_file(stage.dcp, kept=kept): stage.dcp.size} if stage.dcp is not None else {}
        small |= {part.index_file: part.index.size for part in stage.parts}
        problems += [_check_small_file(f"{folder}/{name}", size, listing) for name, size in small.items()]
        problems += [_check_data_files(folder, part, listing) for part in stage.parts if not kept]
    return [problem for problem in problems if problem is not None]


def _check_small_file(path: str, size: int, listing: dict[str, FileInfo]) -> str | None:
    if path not in listing:
        return f"{path} is missing."
    return None if listing[path].size == size else f"{path} has {listing[path].size} bytes instead of {size}."


def _check_data_files(folder: str, part: PartReceipt, listing: dict[str, FileInfo]) -> str | None:
    paths = [f"{folder}/{data_file(part.part, part.writer, number)}" for number in range(part.files)]
    for path in paths:
        if path not in listing:
            return f"{path} is missing."
    size = sum(listing[path].size for path in paths)
    if size == part.data_bytes:
        return None
    return f"the data files of part {part.part} in {folder} have {size} bytes instead of {part.data_bytes}."
