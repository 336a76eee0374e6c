"""Which snapshots a participant on a Ray cluster should have. Pure rules, by which all agree without a vote.

A snapshot on a node's own disk is lost with that node, so other nodes, the stage's *keepers*, copy it. Each participant
announces its files (`SnapshotsKept`). `SnapshotKeeper` builds a `SnapshotSpread` from all announcements and asks it
what to fetch and keep. A `Place` is a pair (timeline, commit).

A run can only return to a commit of which every stage has a snapshot. So all stages move through the same two commits:

- The *safe* commit is the newest one that has reached the keepers of all stages. Nobody deletes it.
- The *target* is the oldest later commit that all stages have written. The keepers copy it, and it then is the safe
  one. Taking the oldest keeps all stages on one commit, also if snapshots are written faster than they are copied.

For example, commit 10 is safe, stage 0 has written 20 and 30, and stage 1 only 20. The target is then 20.

One situation is exceptional. A stage is *ending* if all its replicas are leaving, as after a preemption warning. Its
newest snapshot is then copied first, without waiting for the other stages, and joiners may keep it too. `warned` is the
newest commit that an ending stage has saved, and is passed on to the step protocol in `KnownCopies`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from actors.steps.consensus.schema import Channel
from actors.steps.shared.known_copies import KnownCopies
from actors.steps.shared.save_costs import SMALL_STATE_BYTES
from checkpoint.states.snapshot_folder import MAX_SNAPSHOTS, Place

NO_PLACE: Place = (-1, -1)
TINY_STATE_BYTES = 64 << 20
"""A stage up to this size is kept on the most nodes, since its copies cost next to nothing."""


@dataclass(frozen=True, order=True)
class KeptSnapshot:
    """A snapshot's file."""

    stage: int
    timeline: int
    commit: int
    size: int
    digest: bytes
    """The hash of its index, which has the hashes of all its blocks."""

    @property
    def place(self) -> Place:
        """Its timeline and commit."""
        return self.timeline, self.commit


@dataclass(frozen=True)
class SnapshotsKept:
    """Announces the sender's snapshots, and whether it takes more. Sent after each change to all but guests."""

    channel: ClassVar[Channel] = Channel.CONTROL

    node: str
    stage: int = -1
    """The stage that it serves, or is about to; -1 for none."""
    is_member: bool = False
    """Whether the run has admitted it. Until then, its link is busy with the state of its stage."""
    is_leaving: bool = False
    """Whether its node will go. It still provides its files, but they count as no copies."""
    is_full: bool = False
    safe: Place = NO_PLACE
    """The newest safe commit that it knows of."""
    snapshots: tuple[KeptSnapshot, ...] = ()
    """Its files of that commit and of later ones, of any stage."""
    unusable: tuple[KeptSnapshot, ...] = ()
    """The snapshots that it could not get intact, or could not load. Nobody counts on them."""
    warned: Place = NO_PLACE
    """The newest commit that it knows to have been saved by a stage whose replicas were all leaving."""


def wanted_nodes(stage_bytes: int, replica_nodes: int) -> int:
    """Return on how many nodes a stage's snapshot should be, with those of its replicas.

    Preemptions often take two or three nodes at once. So two replicas still get a keeper, and a small stage gets more.
    """
    if stage_bytes <= TINY_STATE_BYTES:
        return 4
    if stage_bytes <= SMALL_STATE_BYTES or replica_nodes > 1:
        return 3
    return 2


class SnapshotSpread:
    """Where the snapshots of a run are at one moment, and where they should be.

    Args:
        disks: the newest announcement of each participant that is present, by peer id.
        stage_bytes: the memory that each stage takes.
        is_current: returns whether a timeline and commit belong to the training that goes on.
        is_complete: whether `disks` has all participants. Otherwise too few keepers might make a commit seem safe.
    """

    def __init__(
        self,
        disks: Mapping[str, SnapshotsKept],
        stage_bytes: Sequence[int],
        is_current: Callable[[Place], bool],
        *,
        is_complete: bool = True,
    ) -> None:
        self._disks = disks
        self._stage_bytes = stage_bytes
        self._stages = range(len(stage_bytes))
        self._is_current = is_current
        self._replicas = self._by_stage()
        self._files = self._usable_files()
        self._wanted_nodes = [wanted_nodes(stage_bytes[stage], self._replica_nodes(stage)) for stage in self._stages]
        self.keepers = self._choose_keepers()
        """For each stage, the participants that should have its snapshots, each on another node."""
        self.safe = max((disk.safe for disk in disks.values() if is_current(disk.safe)), default=NO_PLACE)
        common = sorted(set.intersection(*(set(self._files[stage]) for stage in self._stages)))
        if is_complete:
            self.safe = max([self.safe, *(place for place in common if self._is_spread(place))])
        self.target = next((place for place in common if place > self.safe), None)
        warned = [disk.warned for disk in disks.values() if is_current(disk.warned)]
        warned += [place for stage in filter(self._is_ending, self._stages) for place in self._files[stage]]
        self.warned = max(warned, default=NO_PLACE)

    def _by_stage(self) -> dict[int, list[SnapshotsKept]]:
        replicas = defaultdict(list)
        for disk in self._disks.values():
            if disk.is_member:
                replicas[disk.stage].append(disk)
        return replicas

    def _usable_files(self) -> dict[int, dict[Place, dict[str, KeptSnapshot]]]:
        """Return stage -> timeline and commit -> peer -> its file."""
        unusable = {snapshot for disk in self._disks.values() for snapshot in disk.unusable}
        files: dict[int, dict[Place, dict[str, KeptSnapshot]]] = defaultdict(dict)
        for peer, disk in sorted(self._disks.items()):
            for snapshot in disk.snapshots:
                if snapshot not in unusable and self._is_current(snapshot.place):
                    files[snapshot.stage].setdefault(snapshot.place, {})[peer] = snapshot
        return files

    def _replica_nodes(self, stage: int) -> int:
        return len({disk.node for disk in self._replicas[stage] if not disk.is_leaving})

    def _is_ending(self, stage: int) -> bool:
        """Whether a stage has only replicas that leave."""
        return bool(self._replicas[stage]) and not self._replica_nodes(stage)

    def _choose_keepers(self) -> list[list[str]]:
        """Choose each stage's keepers, at most one on a node.

        Replicas come first, since they write the same snapshot anyway. Then come the nodes that keep the fewest bytes.
        """
        disks = self._disks
        with_room = [peer for peer in sorted(disks) if not (disks[peer].is_full or disks[peer].is_leaving)]
        node_bytes: Counter[str] = Counter()
        peer_bytes: Counter[str] = Counter()
        keepers = []
        for stage in self._stages:
            ranked = []
            for peer in with_room:
                disk = disks[peer]
                if disk.is_member or self._is_ending(stage):
                    is_replica = disk.is_member and disk.stage == stage
                    # Each stage begins with its successor. Otherwise only its own node might be left for the last one.
                    distance = (disk.stage - stage) % len(self._stages)
                    load = (node_bytes[disk.node], peer_bytes[peer])
                    ranked.append((not is_replica, not disk.is_member, load, distance, peer))
            by_node: dict[str, str] = {}
            for *_, peer in sorted(ranked):
                by_node.setdefault(disks[peer].node, peer)
            keepers.append(list(by_node.values())[: self._wanted_nodes[stage]])
            for peer in keepers[-1]:
                if disks[peer].stage != stage:
                    node_bytes[disks[peer].node] += max(1, self._stage_bytes[stage])
                    peer_bytes[peer] += max(1, self._stage_bytes[stage])
        return keepers

    def nodes_with(self, stage: int, place: Place) -> set[str]:
        """Return the nodes that have a snapshot, and stay."""
        with_file = (self._disks[peer] for peer in self._files[stage].get(place, ()))
        return {disk.node for disk in with_file if not disk.is_leaving}

    def has_keeper_beside(self, stage: int, node: str) -> bool:
        """Whether another node than this one keeps a stage's snapshots."""
        return any(self._disks[peer].node != node for peer in self.keepers[stage])

    def _lacks_copies(self, stage: int, place: Place) -> bool:
        """Whether a snapshot is on fewer nodes than are wanted, as far as its keepers could provide them."""
        nodes = self.nodes_with(stage, place)
        possible = nodes | {self._disks[peer].node for peer in self.keepers[stage]}
        return len(nodes) < min(self._wanted_nodes[stage], len(possible))

    def _is_spread(self, place: Place) -> bool:
        return not any(self._lacks_copies(stage, place) for stage in self._stages)

    def providers(self, snapshot: KeptSnapshot) -> list[str]:
        """Return the participants that have this very file."""
        files = self._files[snapshot.stage].get(snapshot.place, {})
        return [peer for peer, file in files.items() if file == snapshot]

    def _offered(self, stage: int, place: Place) -> KeptSnapshot:
        """Return a stage's snapshot of a commit: the most common file, if replicas have written different bytes."""
        return Counter(self._files[stage][place].values()).most_common(1)[0][0]

    def to_load(self, stage: int, step: int) -> KeptSnapshot | None:
        """Return the snapshot with which a lost stage would go on."""
        places = [place for place in self._files[stage] if place >= self.safe and place[1] <= step]
        return self._offered(stage, max(places)) if places else None

    def to_copy(self, me: str) -> list[KeptSnapshot]:
        """Return the snapshots that a participant should fetch as their keeper, the most urgent first."""
        urgent = []
        usual = []
        for stage in self._stages:
            if me not in self.keepers[stage]:
                continue
            if self._is_ending(stage) and self._files[stage]:  # the other stages may hold that commit in memory only
                urgent.append((stage, max(self._files[stage])))
            usual.append((stage, self.target or self.safe))
        return [
            self._offered(stage, place)
            for stage, place in dict.fromkeys([*urgent, *usual])
            if place >= self.safe
            and place in self._files[stage]
            and self._disks[me].node not in self.nodes_with(stage, place)
            and self._lacks_copies(stage, place)
        ]

    def to_keep(self, own_stage: int, files: Sequence[KeptSnapshot]) -> set[KeptSnapshot]:
        """Return the files that a participant should not delete: at most four of each stage, and usually one or two."""
        current = sorted(file for file in files if self._is_current(file.place))
        kept = {file for file in current if file.place in (self.safe, self.target)}
        for stage in {file.stage for file in current}:
            later = [file for file in current if file.stage == stage and file.place > self.safe]
            # Keep two of the own stage, since a stage with a slow disk may still be writing the one before the newest.
            kept.update(later[-2:] if stage == own_stage or self.safe == NO_PLACE else later[-1:])
        # Keep older snapshots of the own stage too, since replicas that disagree go back to them. A large stage does so
        # only if the disk holds no copies of other stages, which matter more.
        own = [file for file in current if file.stage == own_stage]
        if own and (self._stage_bytes[own_stage] <= SMALL_STATE_BYTES or len(own) == len(current)):
            spare = [file for file in reversed(own) if file not in kept]
            already_kept = len(own) - len(spare)
            kept.update(spare[: max(0, MAX_SNAPSHOTS - already_kept)])
        return kept

    def known_copies(self) -> KnownCopies:
        """Return what the step protocol needs to know."""
        commits = (frozenset(place[1] for place in self._files[stage] if place >= self.safe) for stage in self._stages)
        return KnownCopies(
            commits=tuple(commits),
            safe_commit=self.safe[1],
            nodes=len({disk.node for disk in self._disks.values()}),
            replica_nodes=tuple(map(self._replica_nodes, self._stages)),
            has_ending_stage=any(map(self._is_ending, self._stages)),
            warned_commit=self.warned[1],
        )
