"""Which files a member should have. Pure functions, by which members with the same listings agree without a vote."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import filterfalse

from actors.keeping.listing import LEAVING, Files, Kind, Place, changed_paths, place_of
from checkpoint.config import CheckpointConfig
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.kept import data_files
from checkpoint.mailbox import is_past, reached_entry
from checkpoint.storage.bundles import WISH

MAX_UNFINISHED = 2
"""Checkpoints without a manifest that stay: the one that is being copied, and one that a stop may add."""


class _OneKind:
    """A member's files of one kind. What is worked out about them holds for as long as none of them comes or goes."""

    def __init__(self, places: dict[str, Place]) -> None:
        self.places = places
        self._compared: tuple[dict[str, Place], dict[str, Place]] | None = None

    @cached_property
    def by_checkpoint(self) -> dict[CheckpointId, dict[str, Place]]:
        found: dict[CheckpointId, dict[str, Place]] = {}
        for path, place in self.places.items():
            if place.checkpoint:
                found.setdefault(place.checkpoint, {})[path] = place
        return found

    @cached_property
    def reached_entry(self) -> int:
        return reached_entry(self.places)

    def beyond(self, own: _OneKind) -> dict[str, Place]:
        """Return the files of this kind that another member lacks. `own` is what that member has."""
        compared = self._compared
        if compared is None or compared[0] is not own.places:
            lacking = {path: self.places[path] for path in filterfalse(own.places.__contains__, self.places)}
            compared = self._compared = own.places, lacking
        return compared[1]


def _by_kind(paths: Iterable[str]) -> dict[Kind, dict[str, Place]]:
    found: dict[Kind, dict[str, Place]] = {kind: {} for kind in Kind}
    for path in paths:
        if (place := place_of(path)) is not None:
            found[place.kind][path] = place
    return found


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
        """The member's files by path, without those that no store has."""
        return {path: place for path in self.files if (place := place_of(path)) is not None}

    @cached_property
    def checkpoints(self) -> dict[Kind, set[CheckpointId]]:
        """For each kind of file, the checkpoints of which the member has such a file."""
        return {kind: set(one.by_checkpoint) for kind, one in self._kinds.items()}

    @cached_property
    def _kinds(self) -> dict[Kind, _OneKind]:
        return {kind: _OneKind(places) for kind, places in _by_kind(self.files).items()}

    def following(self, earlier: Disk | None, changed: Collection[str] | None = None) -> Disk:
        """Return this one, after it has taken over what is known of the same files. An old club has thousands.

        changed: all paths that may have come or gone, if that is known.
        """
        if earlier is not None:
            differing = changed_paths(self.files, earlier.files) if changed is None else set(changed)
            new = _by_kind(sorted(path for path in differing if path not in earlier.files and path in self.files))
            gone = _by_kind(path for path in differing if path not in self.files and path in earlier.files)
            kinds = dict(earlier._kinds)
            for kind in (one for one in Kind if new[one] or gone[one]):
                kinds[kind] = _OneKind(kinds[kind].places | new[kind])
                for path in gone[kind]:
                    del kinds[kind].places[path]
            vars(self)["_kinds"] = kinds
        return self


@dataclass(frozen=True)
class RunState:
    """What the step protocol knows of checkpoints. Listings alone never make a member delete one."""

    newest: CheckpointId | None = None
    """The newest one that the run has named."""
    may_exist: Callable[[CheckpointId], bool] = lambda id: True
    """Returns whether a checkpoint may exist; False for a commit that the run has not reached, or has given up."""
    needed: Collection[tuple[CheckpointId, int]] = ()
    """The checkpoints and stages that this member is to load."""
    best: CheckpointId | None = None
    """The checkpoint with the lowest validation loss. It is kept and repaired like the newest one."""
    whole: CheckpointId | None = None
    """The newest one, up to `newest`, of which the members that are present have every file."""
    damaged: Collection[str] = ()
    """The files that this member has found damaged. It fetches them again without waiting for a repair."""
    unread: Collection[str] = ()
    """The files that this member has, but has not verified since its start. It does not fetch them again."""
    wanted_commits: Collection[int] = frozenset()
    """Those to which the trustees may send the run back. Their checkpoints stay until that is settled."""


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
        *(id for id in settled if id.commit in run.wanted_commits),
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


def keepers_of(paths: Collection[str], disks: Mapping[str, Disk], count: int, stage: int = 0) -> set[str]:
    """Return the members that keep a part: those that have it, and then their successors by peer id.

    Each writer has another successor, which spreads the copies evenly. No two keepers are of one person. The machines
    of one person take turns by the part's `stage`, so that the nodes of a lab fetch side by side.
    """
    having = sorted(peer for peer, disk in disks.items() if all(path in disk.files for path in paths))
    if not having:
        return set()
    chosen: dict[str, str] = {}
    for peer in having:
        if len(chosen) < count and not disks[peer].is_leaving:
            chosen.setdefault(disks[peer].person, peer)
    with_room: dict[str, list[str]] = {}
    for peer in sorted(disks):
        if not (disks[peer].is_full or disks[peer].is_leaving):
            with_room.setdefault(disks[peer].person, []).append(peer)
    for person, peers in sorted(with_room.items(), key=lambda pair: (pair[1][0] <= having[0], pair[1][0])):
        if len(chosen) < count:
            chosen.setdefault(person, peers[stage % len(peers)])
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
    asking = _wishes(disks)
    entry = own._kinds[Kind.WISH].reached_entry
    return [path for path in own._kinds[Kind.MAIL].places if is_past(path, entry, asking)]


def _wishes(disks: Iterable[Disk]) -> Mapping[str, Place]:
    return ChainMap(*(disk._kinds[Kind.WISH].places for disk in disks))


def _lacking(kind: Kind, own: Disk, disks: Iterable[Disk]) -> list[tuple[str, Place]]:
    found: dict[str, Place] = {}
    for disk in disks:
        found |= disk._kinds[kind].beyond(own._kinds[kind])
    return sorted(found.items())


def _parts_of(ids: Iterable[CheckpointId], disks: Collection[Disk]) -> dict[Place, list[str]]:
    """Return the known data files of each part of some checkpoints."""
    known: dict[str, Place] = {}
    for id in ids:
        for disk in disks:
            known |= disk._kinds[Kind.DATA].by_checkpoint.get(id, {})
    parts: dict[Place, list[str]] = {}
    for path in sorted(known):
        parts.setdefault(known[path], []).append(path)
    return parts


def wanted_files(
    me: str, disks: Mapping[str, Disk], run: RunState, rules: CheckpointConfig, *, repairs: bool
) -> Iterator[tuple[str, Place]]:
    """Yield the files that others have and this member should fetch, the most urgent first.

    repairs: also replace the keepers of the newest complete checkpoint that are not present.
    """
    own = disks[me]
    live = live_checkpoints(disks.values(), run, rules)
    for kind in (Kind.TOKENIZER, Kind.RECORD, Kind.INDEX, Kind.MANIFEST):
        lacking = _lacking(kind, own, disks.values())
        yield from (one for one in lacking if one[1].checkpoint is None or one[1].checkpoint in live)
    if mail := _lacking(Kind.MAIL, own, disks.values()):
        asking = _wishes(disks.values())
        entry = own._kinds[Kind.WISH].reached_entry
        yield from (one for one in mail if not is_past(one[0], entry, asking))
    wished = checkpoints_with(Kind.WISH, [own])
    complete = checkpoints_with(Kind.MANIFEST, disks.values())
    repairs = repairs or any(disk.is_leaving for disk in disks.values())
    repaired = {run.newest, run.whole, run.best, *rules.pinned_ids} if repairs else set()
    settled = set() if run.damaged else complete - wished - repaired - {id for id, _ in run.needed}
    parts = _parts_of(live - settled, disks.values())
    needed = [one for one in parts if one.checkpoint in wished or (one.checkpoint, one.stage) in run.needed]
    open_ = [one for one in parts if one.checkpoint not in complete or one.checkpoint in repaired]
    kept = [one for one in reversed(open_) if me in keepers_of(parts[one], disks, rules.keepers, one.stage)]
    mended = [one for one in parts if any(path in run.damaged for path in parts[one])]
    for place in dict.fromkeys([*needed, *kept, *mended]):
        if f"{place.part}.index.json" in own.files:  # its hashes verify the data
            yield from ((path, place) for path in parts[place] if path not in own.files and path not in run.unread)
    if not own.is_full:
        yield from (one for one in _lacking(Kind.TEXT, own, disks.values()) if WISH + one[1].part in own.files)
