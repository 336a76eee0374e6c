"""Decides which checkpoint files a member should fetch and keep, when checkpoints live on the members' own disks.

Each member announces a *listing* of its files, which the others hold as a `Disk`. These functions are pure, so members
with the same listings agree without a vote. `Keeper` calls `wanted_files` to choose its next downloads.

A *part* is an index with its data files, which one writer saved for a stage. Its *keepers* are the members that should
have it, each of another *person* (owner, or disk). A checkpoint is *complete* once it has a manifest, and *whole* while
the present members have all its files. A *wish* is a marker file that says what a member needs, and *mail* is a club's
key requests, answers and log (`listing.Kind`).

A member fetches all small files of the checkpoints that are still *live* (`live_checkpoints`), but data files only in
four cases:

- It has to load their stage (`RunState.needed`), or has wished for the whole checkpoint.
- It is their keeper, and the checkpoint has no manifest yet. That is the ordinary case.
- It is their keeper in a *repair*, which replaces keepers that have been away for long or are leaving. Only the newest,
  the newest whole, the best and the pinned checkpoints are repaired.
- Its own copy is damaged.
"""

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
    """A member's files of one kind, with cached results. It is replaced when such a file comes or goes."""

    def __init__(self, places: dict[str, Place]) -> None:
        self.places = places
        self._compared: tuple[dict[str, Place], dict[str, Place]] | None = None

    @cached_property
    def by_checkpoint(self) -> dict[CheckpointId, dict[str, Place]]:
        grouped: dict[CheckpointId, dict[str, Place]] = {}
        for path, place in self.places.items():
            if place.checkpoint:
                grouped.setdefault(place.checkpoint, {})[path] = place
        return grouped

    @cached_property
    def reached_entry(self) -> int:
        """The entry of the club's log that the member has reached, according to its wishes."""
        return reached_entry(self.places)

    def beyond(self, own: _OneKind) -> dict[str, Place]:
        """Return the files of this kind that another member lacks. `own` is what that member has."""
        compared = self._compared
        if compared is None or compared[0] is not own.places:
            lacking = {path: self.places[path] for path in filterfalse(own.places.__contains__, self.places)}
            compared = self._compared = own.places, lacking
        return compared[1]


def _by_kind(paths: Iterable[str]) -> dict[Kind, dict[str, Place]]:
    grouped: dict[Kind, dict[str, Place]] = {kind: {} for kind in Kind}
    for path in paths:
        if (place := place_of(path)) is not None:
            grouped[place.kind][path] = place
    return grouped


@dataclass(frozen=True)
class Disk:
    """What is known of one member that is present."""

    person: str
    files: Files = field(default_factory=dict)
    is_full: bool = False
    is_guest: bool = True
    """Whether it has joined with a ticket. `Keeper` takes no tokenizer files from such a member."""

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
        return {kind: set(files.by_checkpoint) for kind, files in self._kinds.items()}

    @cached_property
    def _kinds(self) -> dict[Kind, _OneKind]:
        return {kind: _OneKind(places) for kind, places in _by_kind(self.files).items()}

    def following(self, earlier: Disk | None, changed: Collection[str] | None = None) -> Disk:
        """Reuse the cached results of an earlier `Disk` for the unchanged kinds of files, and return self.

        An old club has thousands of files, of which few change at a time.

        changed: all paths that may have come or gone, if that is known.
        """
        if earlier is not None:
            differing = changed_paths(self.files, earlier.files) if changed is None else set(changed)
            new = _by_kind(sorted(path for path in differing if path not in earlier.files and path in self.files))
            gone = _by_kind(path for path in differing if path not in self.files and path in earlier.files)
            kinds = dict(earlier._kinds)
            for kind in Kind:
                if not (new[kind] or gone[kind]):
                    continue
                kinds[kind] = _OneKind(kinds[kind].places | new[kind])
                for path in gone[kind]:
                    del kinds[kind].places[path]
            vars(self)["_kinds"] = kinds  # fills the cached property of this frozen class
        return self


@dataclass(frozen=True)
class RunState:
    """What the step protocol knows of checkpoints. Listings alone never make a member delete one."""

    newest: CheckpointId | None = None
    """The newest checkpoint that the step protocol knows of, as opposed to one that is only in a listing."""
    may_exist: Callable[[CheckpointId], bool] = lambda id: True
    """Returns whether a checkpoint may exist; False for a commit that the run has not reached, or has given up."""
    needed: Collection[tuple[CheckpointId, int]] = ()
    """The checkpoints and stages that this member is to load."""
    best: CheckpointId | None = None
    """The checkpoint with the lowest validation loss. It is kept and repaired like the newest one."""
    whole: CheckpointId | None = None
    """The newest checkpoint, up to `newest`, of which the members that are present have every file."""
    damaged: Collection[str] = ()
    """The files that this member has found damaged. It fetches them again without waiting for a repair."""
    unread: Collection[str] = ()
    """The files that this member has, but has not verified since its start. It does not fetch them again."""
    wanted_commits: Collection[int] = frozenset()
    """The commits to which the trustees may send the run back. Their checkpoints stay until that is settled."""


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
            with_index = [
                disk for disk in disks if index in disk.files and disk.files[index].digest.hex() == part.index.digest
            ]
            counts += [
                len(people_with([path], with_index)) for path in (index, *data_files(manifest.id, stage.stage, part))
            ]
        copies.append(min(counts, default=0))
    return tuple(copies)


def live_checkpoints(disks: Collection[Disk], run: RunState, rules: CheckpointConfig) -> set[CheckpointId]:
    """Return the checkpoints that are copied, and that nobody deletes.

    While the newest one is not whole, that includes all back to one that is, since the run may have to return there.
    """
    complete = {id for id in checkpoints_with(Kind.MANIFEST, disks) if run.may_exist(id)}
    begun = {id for id in checkpoints_with(Kind.INDEX, disks) if run.may_exist(id)}
    # `settled` are the complete checkpoints up to `run.newest`, and `later` all that were begun after those.
    settled = sorted(id for id in complete if run.newest is not None and id <= run.newest)
    later = sorted(id for id in begun | complete if not settled or id > settled[-1])
    keep_every = 0 if rules.keep_hours else rules.keep_every_n
    return {
        *settled[-rules.keep_last :],
        *(id for id in settled if run.whole is None or id >= run.whole),
        *(id for id in settled if keep_every and id.commit % keep_every == 0),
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
    # Go round the ring of peer ids, beginning after the first member that has the part.
    for person, peers in sorted(with_room.items(), key=lambda pair: (pair[1][0] <= having[0], pair[1][0])):
        if len(chosen) < count:
            chosen.setdefault(person, peers[stage % len(peers)])
    return set(chosen.values())


def has_handed_over(me: str, disks: Mapping[str, Disk], run: RunState, rules: CheckpointConfig) -> bool:
    """Whether a leaving member may go: enough people who stay have each of its files that is still needed."""
    staying = [disk for disk in disks.values() if not disk.is_leaving]
    needed = {run.newest, run.whole, run.best, *rules.pinned_ids}
    places = disks[me].places.items()
    of_checkpoints = [path for path, place in places if place.checkpoint and place.checkpoint in needed - {None}]
    paths = [*of_checkpoints, *(path for path, place in places if place.kind is Kind.RECORD and not place.checkpoint)]
    copied = (path for path in paths if disks[me].places[path].kind is not Kind.WISH)
    return all(len(people_with([path], staying)) >= rules.keepers for path in copied)


def past_mail(own: Disk, disks: Collection[Disk]) -> list[str]:
    """Return a member's mail files that no present member waits for. An asker who returns still has its request."""
    asking = _wishes(disks)
    entry = own._kinds[Kind.WISH].reached_entry
    return [path for path in own._kinds[Kind.MAIL].places if is_past(path, entry, asking)]


def _wishes(disks: Iterable[Disk]) -> Mapping[str, Place]:
    return ChainMap(*(disk._kinds[Kind.WISH].places for disk in disks))


def _lacking(kind: Kind, own: Disk, disks: Iterable[Disk]) -> list[tuple[str, Place]]:
    """Return the files of one kind that other members have and `own` lacks, sorted by path."""
    lacking: dict[str, Place] = {}
    for disk in disks:
        lacking |= disk._kinds[kind].beyond(own._kinds[kind])
    return sorted(lacking.items())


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
        yield from ((path, place) for path, place in lacking if place.checkpoint is None or place.checkpoint in live)
    if mail := _lacking(Kind.MAIL, own, disks.values()):
        asking = _wishes(disks.values())
        entry = own._kinds[Kind.WISH].reached_entry
        yield from ((path, place) for path, place in mail if not is_past(path, entry, asking))
    wished = checkpoints_with(Kind.WISH, [own])
    complete = checkpoints_with(Kind.MANIFEST, disks.values())
    repairs = repairs or any(disk.is_leaving for disk in disks.values())
    repaired = {run.newest, run.whole, run.best, *rules.pinned_ids} if repairs else set()
    # No data of a complete checkpoint is fetched, unless it is wished for, needed, under repair or damaged.
    at_rest = set() if run.damaged else complete - wished - repaired - {id for id, _ in run.needed}
    parts = _parts_of(live - at_rest, disks.values())
    # First the parts that this member will load, then those that it should keep (newest first), then damaged ones.
    needed = [part for part in parts if part.checkpoint in wished or (part.checkpoint, part.stage) in run.needed]
    spreading = [part for part in parts if part.checkpoint not in complete or part.checkpoint in repaired]
    kept = [part for part in reversed(spreading) if me in keepers_of(parts[part], disks, rules.keepers, part.stage)]
    damaged = [part for part in parts if any(path in run.damaged for path in parts[part])]
    for place in dict.fromkeys([*needed, *kept, *damaged]):
        if f"{place.part}.index.json" in own.files:  # its hashes verify the data
            yield from ((path, place) for path in parts[place] if path not in own.files and path not in run.unread)
    if not own.is_full:
        texts = _lacking(Kind.TEXT, own, disks.values())
        yield from ((path, place) for path, place in texts if WISH + place.part in own.files)
