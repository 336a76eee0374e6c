"""One participant's side of copying snapshots among the nodes of a Ray cluster, without files or sockets.

A snapshot on a node's own disk is lost with that node, so other nodes keep copies. `SnapshotKeeper` collects the
participants' announcements, applies the rules of `snapshot_choice.py`, and returns a `Plan` of what to send, delete and
fetch. A commit is *safe* once every stage's snapshot of it has enough copies. A `Place` is a pair (timeline, commit).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace

from actors.keeping.snapshot_choice import NO_PLACE, KeptSnapshot, SnapshotsKept, SnapshotSpread
from actors.steps.shared.effects import Send
from checkpoint.states.snapshot_folder import Place

ANNOUNCE_S = 30.0
"""An announcement is repeated after this time, in case it was lost."""
FULL_S = 60.0
"""After the disk has refused a copy, other participants keep this one's share for this long."""
HUNG_S = 60.0
HUNG_BYTES_PER_S = 100e6
"""A disk hangs if one call takes longer than `HUNG_S`, and a further second for this many bytes of a stage's memory."""
MAX_UNUSABLE = 8
"""A participant remembers this many snapshots that it could not use."""


@dataclass(frozen=True)
class OwnState:
    """What the step protocol and the shards say about this participant."""

    stage: int = -1
    is_member: bool = False
    is_leaving: bool = False
    timeline: int = 0
    step: int = -1
    held_commit: int = -1
    """The commit of the parameters in its shards' memory."""
    needs_copy: bool = False
    """Whether its shards lack the state of the step, and no other replica can provide it."""
    saving: Collection[Place] = ()
    """The snapshots that its shards are writing."""


@dataclass(frozen=True)
class Plan:
    """What the caller has to do now."""

    messages: list[Send]
    delete: list[KeptSnapshot]
    fetch: list[KeptSnapshot]
    """The snapshots to download, the most urgent first."""
    load: KeptSnapshot | None
    """The entry of `fetch` that this participant has to load before the run can go on, if any."""


class SnapshotKeeper:
    """Announces this participant's snapshots, and plans to fetch those that it lacks and should have.

    The caller reports peers, announcements and failures as they come, and then calls `plan`. It also does so every few
    seconds. Guests with tickets must not be reported, since snapshots are not sealed.

    Args:
        me: this participant's peer id.
        node: the id of its node.
        stage_bytes: the memory that each stage takes.
        timeline_of: returns the timeline on which the run has made a commit.
    """

    def __init__(self, me: str, node: str, stage_bytes: Sequence[int], timeline_of: Callable[[int], int]) -> None:
        self._me = me
        self._stage_bytes = stage_bytes
        self._timeline_of = timeline_of
        self.peers: set[str] = set()
        self._announced: dict[str, SnapshotsKept] = {}
        self._own = SnapshotsKept(node)
        self._told = self._own
        """The last announcement to all."""
        self._untold: set[str] = set()
        """The peers that may have missed the last announcement."""
        self._announce_at = -math.inf
        self._full_until = -math.inf
        self.hung_s = HUNG_S + max(stage_bytes, default=0) / HUNG_BYTES_PER_S
        """The time after which a disk that has not answered is passed over like a full one."""
        self._saving_since: dict[Place, float] = {}
        self._unusable: deque[KeptSnapshot] = deque(maxlen=MAX_UNUSABLE)
        self.spread = SnapshotSpread({me: self._own}, stage_bytes, self._is_current)
        """Where all snapshots are and should be, as of the last plan."""

    def _is_current(self, place: Place) -> bool:
        return place != NO_PLACE and place[0] == self._timeline_of(place[1])

    def peer_up(self, peer: str) -> None:
        """Note that a participant can be reached, so that the next plan sends it an announcement."""
        if peer not in self.peers:
            self.peers.add(peer)
            self._untold.add(peer)

    def peer_lost(self, peer: str) -> None:
        """Forget a participant, and announce at the next plan whatever was left for the others to deduce.

        The lost one may have told only some peers of its last copy, so the others have not seen a commit become safe.
        """
        self.peers.discard(peer)
        if self._announced.pop(peer, None) is not None and self._own != self._told:
            self._announce_at = -math.inf

    def received(self, peer: str, message: SnapshotsKept) -> None:
        """Take an announcement."""
        if peer not in self._announced:  # its side of the link may have formed after ours
            self._untold.add(peer)
        self._announced[peer] = message

    def disk_failed(self, now: float) -> None:
        """Announce this participant as full for `FULL_S`, because its disk has no room for a copy, or hangs."""
        self._full_until = now + FULL_S

    def give_up(self, snapshot: KeptSnapshot) -> None:
        """Let the run do without a snapshot that cannot be fetched or loaded."""
        self._unusable.append(snapshot)

    def plan(self, now: float, state: OwnState, files: Sequence[KeptSnapshot]) -> Plan:
        """Return what follows from all that is known. `files` are the snapshots on this participant's disk."""
        self._saving_since = {place: self._saving_since.get(place, now) for place in state.saving}
        if now - min(self._saving_since.values(), default=now) >= self.hung_s:
            self.disk_failed(now)
        own = replace(
            self._own,
            stage=state.stage,
            is_member=state.is_member,
            is_leaving=state.is_leaving,
            is_full=now < self._full_until,
            snapshots=tuple(sorted(files)),
            unusable=tuple(self._unusable),
        )
        # Only a member that has heard from all its peers may conclude that a commit has become safe.
        is_complete = state.is_member and self.peers <= self._announced.keys()
        disks = self._announced | {self._me: own}
        spread = self.spread = SnapshotSpread(disks, self._stage_bytes, self._is_current, is_complete=is_complete)
        # A file of a later timeline is from a rollback of which this participant has yet to hear.
        kept = spread.to_keep(state.stage, files) | {file for file in files if file.timeline > state.timeline}
        self._own = _from_safe(replace(own, snapshots=tuple(sorted(kept)), warned=spread.warned), spread.safe)
        load = spread.to_load(state.stage, state.step) if state.needs_copy else None
        wanted = [snapshot for snapshot in spread.to_copy(self._me) if not _writes_itself(state, snapshot)]
        here = {(file.stage, file.place) for file in files}
        fetch = [file for file in filter(None, [load, *wanted]) if (file.stage, file.place) not in here]
        return Plan(self._announcements(now), sorted(set(files) - kept), fetch, load if load in fetch else None)

    def _announcements(self, now: float) -> list[Send]:
        """Return the announcements that are due: to all after a change or `ANNOUNCE_S`, else only to new peers.

        A new safe commit, and the deletion of older snapshots, count as no change, since all participants deduce them.
        That saves a third of the messages.
        """
        receivers = self._untold & self.peers
        self._untold = set()
        if now >= self._announce_at or self._own != _from_safe(self._told, self._own.safe):
            receivers = self.peers
            self._told = self._own
            self._announce_at = now + ANNOUNCE_S
        return [Send(peer, self._own) for peer in sorted(receivers)]


def _from_safe(announcement: SnapshotsKept, safe: Place) -> SnapshotsKept:
    """Return an announcement without the snapshots before a safe commit."""
    return replace(
        announcement,
        safe=safe,
        snapshots=tuple(snapshot for snapshot in announcement.snapshots if snapshot.place >= safe),
    )


def _writes_itself(state: OwnState, snapshot: KeptSnapshot) -> bool:
    """Whether this participant's shards are writing a snapshot, or will when they get to its commit."""
    is_replica = state.is_member and state.stage == snapshot.stage
    return is_replica and (snapshot.place in state.saving or state.held_commit < snapshot.commit)
