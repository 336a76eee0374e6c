"""Which files a member should have. Pure functions, by which members with the same listings agree without a vote."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from actors.keeping.listing import LEAVING, Files, Kind, Place, place_of
from checkpoint.config import CheckpointConfig
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.kept import data_files
from checkpoint.sealing.mailbox import ASKING, is_past, reached_entry
from checkpoint.storage.bundles import WISH

MAX_UNFINISHED = 2
"""Checkpoints without a manifest that stay: the one that is being copied, and one that a stop may add."""


@dataclass(frozen=True)
class Disk:
    """What is known of one member that is present."""

    person: str
    files: Files = field(default_factory=dict)
    is_full: bool = False
    is_guest: bool = True

    @property
    def is_leaving(self) -> bool:
        """Whether its copies no longer count, although it still provides them."""
        return LEAVING in self.files

    @cached_property
    def places(self) -> dict[str, Place]:
        """Its files by path, without those that no store has."""
        return {path: place for path in self.files if (place := place_of(path)) is not None}

    @cached_property
    def checkpoints(self) -> dict[Kind, set[CheckpointId]]:
        """For each kind of file, the checkpoints of which it has one."""
        found: dict[Kind, set[CheckpointId]] = {kind: set() for kind in Kind}
        for place in self.places.values():
            if place.checkpoint:
                found[place.kind].add(place.checkpoint)
        return found


@dataclass(frozen=True)
class RunState:
    """What the step protocol knows of checkpoints. Listings alone never make a member delete one."""

    newest: CheckpointId | None = None
    """The newest one that the run has named."""
    may_exist: Callable[[CheckpointId], bool] = lambda id: True
    """False for a commit that the run has not reached, or has given up."""
    needed: Collection[tuple[CheckpointId, int]] = ()
    """The checkpoints and stages that this member is to load."""
    best: CheckpointId | None = None
    """The checkpoint with the lowest validation loss. It is kept and repaired like the newest one."""
    whole: CheckpointId | None = None
    """The newest one, up to `newest`, of which the members that are present have every file."""
    damaged: Collection[str] = ()
    """The files that this member has found damaged. It fetches them again without waiting for a repair."""


def checkpoints_with(kind: Kind, disks: Collection[Disk]) -> set[CheckpointId]:
    """Return the checkpoints of which any of these members has such a file."""
    return set().union(*(disk.checkpoints[kind] for disk in disks))


def stage_copies(manifest: Manifest, disks: Collection[Disk]) -> tuple[int, ...]:
    """Return for each stage of a checkpoint how many people have its rarest file. With no 0, the checkpoint is whole.

    A data file counts only beside the index that the manifest names, since it was verified with that index.
    """
    copies = []
    for stage in manifest.stages:
        counts = []
        for part in stage.parts:
            index = f"{manifest.id.stage(stage.stage)}/{part.index_file}"
            able = [one for one in disks if index in one.files and one.files[index].digest.hex() == part.index.digest]
            counts += [len(people_with([path], able)) for path in (index, *data_files(manifest.id, stage.stage, part))]
        copies.append(min(counts, default=0))
    return tuple(copies)


def live_checkpoints(disks: Collection[Disk], run: RunState, rules: CheckpointConfig) -> set[CheckpointId]:
    """Return the checkpoints that are copied, and that nobody deletes.

    While the newest one is not whole, that includes all back to one that is, since the run may have to return there.
    """
    complete = {id for id in checkpoints_with(Kind.MANIFEST, disks) if run.may_exist(id)}
    begun = {id for id in checkpoints_with(Kind.INDEX, disks) if run.may_exist(id)}
    settled = sorted(id for id in complete if run.newest is not None and id <= run.newest)
    later = sorted(id for id in begun | complete if not settled or id > settled[-1])
    every = 0 if rules.keep_hours else rules.keep_every_n
    return {
        *settled[-rules.keep_last :],
        *(id for id in settled if run.whole is None or id >= run.whole),
        *(id for id in settled if every and id.commit % every == 0),
        *[id for id in later if id in complete][-rules.keep_last :],
        *later[-MAX_UNFINISHED:],
        *checkpoints_with(Kind.WISH, disks),
        *rules.pinned_ids,
        *(id for id, _ in run.needed),
        *([run.best] if run.best else []),
    }


def people_with(paths: Collection[str], disks: Collection[Disk]) -> set[str]:
    """Return the people who have all these files on one disk."""
    return {disk.person for disk in disks if all(path in disk.files for path in paths)}


def keepers_of(paths: Collection[str], disks: Mapping[str, Disk], count: int) -> set[str]:
    """Return the members that keep a part: those that have it, and then their successors by peer id.

    Each writer has another successor, which spreads the copies evenly. No two keepers are of one person.
    """
    having = sorted(peer for peer, disk in disks.items() if all(path in disk.files for path in paths))
    others = [peer for peer, disk in disks.items() if not disk.is_full] if having else []
    chosen: dict[str, str] = {}
    for peer in (*having, *sorted(others, key=lambda peer: (peer <= having[0], peer))):
        if len(chosen) < count and not disks[peer].is_leaving:
            chosen.setdefault(disks[peer].person, peer)
    return set(chosen.values())


def has_handed_over(me: str, disks: Mapping[str, Disk], run: RunState, rules: CheckpointConfig) -> bool:
    """Whether enough of those who stay have each file of this member that the club needs."""
    staying = [disk for disk in disks.values() if not disk.is_leaving]
    needed = {run.newest, run.whole, run.best, *rules.pinned_ids}
    places = disks[me].places.items()
    of_checkpoints = [path for path, one in places if one.checkpoint and one.checkpoint in needed - {None}]
    paths = [*of_checkpoints, *(path for path, one in places if one.kind is Kind.RECORD and not one.checkpoint)]
    copied = (path for path in paths if disks[me].places[path].kind is not Kind.WISH)
    return all(len(people_with([path], staying)) >= rules.keepers for path in copied)


def past_mail(own: Disk, disks: Collection[Disk]) -> list[str]:
    """Return the mail of a member that nobody who is present waits for. An asker who returns still has its request."""
    asking = {path for disk in disks for path in disk.files if path.startswith(ASKING)}
    entry = reached_entry(own.files)
    return [path for path, place in own.places.items() if place.kind is Kind.MAIL and is_past(path, entry, asking)]


def wanted_files(
    me: str, disks: Mapping[str, Disk], run: RunState, rules: CheckpointConfig, *, repairs: bool
) -> Iterator[tuple[str, Place]]:
    """Yield the files that others have and this member should fetch, the most urgent first.

    repairs: also replace the keepers of the newest complete checkpoint that are not present.
    """
    own = disks[me]
    live = live_checkpoints(disks.values(), run, rules)
    known: dict[str, Place] = {}
    for disk in disks.values():
        known |= disk.places
    if known.keys() <= own.files.keys():
        return
    of_interest = [one for one in known.items() if one[0] not in own.files or one[1].kind is Kind.DATA]
    parts: dict[Place, list[str]] = {}
    entry = reached_entry(own.files)
    for path, place in sorted(of_interest, key=lambda one: (one[1].kind, one[0])):
        if place.kind is Kind.WISH or (place.checkpoint is not None and place.checkpoint not in live):
            continue
        if place.kind is Kind.MAIL and is_past(path, entry, known):
            continue
        if place.kind is Kind.DATA:
            parts.setdefault(place, []).append(path)
        elif path not in own.files and place.kind is not Kind.TEXT:
            yield path, place
    wished = checkpoints_with(Kind.WISH, [own])
    complete = checkpoints_with(Kind.MANIFEST, disks.values())
    needed = [one for one in parts if one.checkpoint in wished or (one.checkpoint, one.stage) in run.needed]
    repairs = repairs or any(disk.is_leaving for disk in disks.values())
    repaired = (run.newest, run.whole, run.best, *rules.pinned_ids) if repairs else ()
    open_ = [one for one in parts if one.checkpoint not in complete or one.checkpoint in repaired]
    kept = [one for one in reversed(open_) if me in keepers_of(parts[one], disks, rules.keepers)]
    mended = [one for one in parts if any(path in run.damaged for path in parts[one])]
    for place in dict.fromkeys([*needed, *kept, *mended]):
        if f"{place.part}.index.json" in own.files:  # its hashes verify the data
            yield from ((path, place) for path in parts[place] if path not in own.files)
    if not own.is_full:
        yield from sorted(one for one in of_interest if one[1].kind is Kind.TEXT and WISH + one[1].part in own.files)
