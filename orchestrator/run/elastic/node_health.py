"""Finds the nodes that live but cannot work, such as one with a full disk. Pure.

A node is *sick* while its participants keep reporting the same kind of trouble. `Growth` then starts a successor for
each of them elsewhere, and dismisses it only when that has the stage's state. So a wrong verdict loses nothing, and a
sick node works on if the cluster has no other.

Another node does not help if the cause is a shared folder, the store or the model. That is assumed if all nodes have
the trouble, or if `MAX_FUTILE` successors have failed to start or fallen sick themselves.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from actors.interface.status import Event
from actors.run_events.checkpoints import CheckpointNotWritten, CopiesNotKept, StoreFailed
from actors.run_events.nodes import NodeSick, ReplacingIsFutile
from actors.run_events.parameters import StateNotProvided, StateNotStored
from actors.run_events.participant import ProcessRestarted, StateDropped
from actors.run_events.planning import MemberExcluded, MemberSuspended
from actors.run_events.storage import AcceptorStateNotSaved, AcceptorStateSaved, SnapshotNotSaved, VotesInMemory
from orchestrator.run.elastic.observation import Action, Observation

HOUR_S = 3600.0
SAME_INCIDENT_S = 10.0
"""One incident causes many events. Those within this time count once."""
RECOVERED_S = 600.0
"""A node without a sign of its trouble for this long may have participants again."""
MAX_FUTILE = 3
"""After this many successors within an hour have failed to start or fallen sick, no further node is replaced."""


@dataclass(frozen=True)
class Trouble:
    """A kind of trouble, which makes a node sick if it has so many incidents within this time."""

    text: str
    incidents: int
    within_s: float = HOUR_S


NO_VOTES = Trouble("its disk is full or read-only", 2)
NO_ROOM = Trouble("its disk has no room for a stage's state", 1)
NO_SAVES = Trouble("it cannot write snapshots or checkpoints", 2, 6 * HOUR_S)  # they may be hours apart
CRASHES = Trouble("its processes die or hang again and again", 3)
WRONG_VALUES = Trouble("its values are not finite again and again", 3)
EXCLUSIONS = Trouble("it is left out of steps again and again", 6)
_DISK = frozenset({NO_VOTES, NO_ROOM, NO_SAVES})

_TROUBLES = {
    event.__name__: trouble
    for event, trouble in {
        VotesInMemory: NO_VOTES,
        AcceptorStateNotSaved: NO_VOTES,
        StateNotStored: NO_ROOM,
        StateNotProvided: NO_SAVES,
        SnapshotNotSaved: NO_SAVES,
        StoreFailed: NO_SAVES,
        CheckpointNotWritten: NO_SAVES,
        CopiesNotKept: NO_SAVES,
        StateDropped: CRASHES,
        ProcessRestarted: CRASHES,
        MemberSuspended: WRONG_VALUES,
        MemberExcluded: EXCLUSIONS,
    }.items()
}


class NodeHealth:
    """Follows a run through all its launches. `note` has to see each event once."""

    def __init__(self) -> None:
        self.sick: dict[str, Trouble] = {}
        """The nodes that get no newcomer, and whose participants are to be replaced."""
        self._incidents: dict[tuple[str, Trouble], deque[float]] = {}
        """(Node, kind of trouble) -> the times of its newest incidents."""
        self._without_votes: set[str] = set()
        """The participants that cannot write their votes to disk. They report only when that begins and ends, so each
        `note` in between counts it again."""
        self._nodes: dict[str, str] = {}
        """The node of each participant."""
        self._is_replacing = False
        self._successors: set[str] = set()
        """The nodes that got their first participant while another was being replaced."""
        self._futile = deque[float](maxlen=MAX_FUTILE)
        """The times at which successors have failed to start or fallen sick."""
        self._has_spared = False
        """Whether the user knows that a node is not replaced in spite of its trouble."""

    def start_failed(self, now: float) -> None:
        """Count a newcomer's failed start as a futile replacement, if a sick node is being replaced."""
        if self._is_replacing:
            self._futile.append(now)

    def note(self, now: float, seen: Observation) -> Iterator[Action]:
        """Update `sick`, and yield what the user should know."""
        self._note_participants(seen)
        absent = {state.name for state in seen.participants if state.silent_s or state.name not in self._nodes}
        for event in seen.events:
            others_absent = absent - {_subject(event, self._nodes)}
            if not (others_absent and _may_follow_a_loss(event)):
                self._note_event(now, event)
        for name in self._without_votes:
            self._add(now, self._nodes[name], NO_VOTES)
        self._incidents = {
            (node, trouble): times
            for (node, trouble), times in self._incidents.items()
            if node in seen.nodes and now - times[-1] < trouble.within_s
        }
        troubled = self._troubled(now)
        for node in self._successors & troubled.keys():
            self._successors.remove(node)
            self._futile.append(now)
        is_futile = len(self._futile) == MAX_FUTILE and now - self._futile[0] < HOUR_S
        # Nodes with a *spared* trouble do not count as sick, since replacing them would not help.
        spared = {trouble for node, trouble in troubled.items() if is_futile or self._is_everywhere(node, trouble)}
        sick = {node: trouble for node, trouble in troubled.items() if trouble not in spared}
        if spared and not self._has_spared:
            yield ReplacingIsFutile(min(trouble.text for trouble in spared))
        for node in sorted(sick.keys() - self.sick.keys()):
            if names := tuple(name for name, place in self._nodes.items() if place == node):
                yield NodeSick(seen.nodes[node].name, sick[node].text, names)
        self._has_spared = bool(spared)
        self.sick = sick
        self._is_replacing = not sick.keys().isdisjoint(self._nodes.values())

    def _note_participants(self, seen: Observation) -> None:
        nodes = {
            state.name: state.node for state in seen.participants if state.node in seen.nodes and not state.is_dead
        }
        if self._is_replacing:
            self._successors |= set(nodes.values()) - set(self._nodes.values())
        self._successors.intersection_update(nodes.values())
        self._without_votes.intersection_update(nodes)
        self._nodes = nodes

    def _note_event(self, now: float, event: Event) -> None:
        name = _subject(event, self._nodes)
        if name is None:
            return
        trouble = _TROUBLES.get(event.name)
        if event.name == AcceptorStateSaved.__name__:
            self._without_votes.discard(name)
            self._incidents.pop((self._nodes[name], NO_VOTES), None)
        elif trouble is NO_VOTES:
            self._without_votes.add(name)
        # A `planned` loss of state was ordered by the run, and a `skipped` snapshot only found the disk busy.
        elif trouble is not None and not (event.data.get("planned") or event.data.get("skipped")):
            self._add(now, self._nodes[name], trouble)

    def _add(self, now: float, node: str, trouble: Trouble) -> None:
        times = self._incidents.setdefault((node, trouble), deque(maxlen=trouble.incidents))
        if now - max(times, default=-math.inf) >= SAME_INCIDENT_S:
            times.append(now)

    def _troubled(self, now: float) -> dict[str, Trouble]:
        """Return the nodes whose recent incidents have reached the limit of a kind of trouble, with that kind."""
        troubled: dict[str, Trouble] = {}
        for (node, trouble), times in self._incidents.items():
            is_frequent = len(times) == trouble.incidents and times[-1] - times[0] < trouble.within_s
            if is_frequent and now - times[-1] < RECOVERED_S:
                troubled.setdefault(node, trouble)
        return troubled

    def _is_everywhere(self, node: str, trouble: Trouble) -> bool:
        """Whether all other nodes have had a node's trouble meanwhile. They need not have reached its limit yet."""
        since = self._incidents[node, trouble][0] - SAME_INCIDENT_S
        kinds = _DISK if trouble in _DISK else {trouble}
        affected = {other for (other, kind), times in self._incidents.items() if kind in kinds and times[-1] >= since}
        others = set(self._nodes.values()) - {node}
        return bool(others) and others <= affected


def _may_follow_a_loss(event: Event) -> bool:
    """Whether a healthy participant can have this trouble because it has waited for one that was lost."""
    return event.name == MemberExcluded.__name__ or bool(event.data.get("overdue"))


def _subject(event: Event, participants: Mapping[str, str]) -> str | None:
    """Return whom an event is about, if that is one of these participants. A leader reports on others."""
    name = event.participant
    if event.name in (MemberSuspended.__name__, MemberExcluded.__name__):
        name = event.data["participant"].partition(" (stage ")[0]
    return name if name in participants else None
