"""How the terminal and the pages show a club's absent members. People switch machines off, so that is no fault."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from actors.interface.status import Event, MeshStatus, RunPhase
from actors.run_events.base import Severity
from actors.run_events.leadership import QuorumLost, StepPaused
from actors.run_events.membership import MemberDied, MemberJoined, MemberLeft, PartitionDetected, PartitionHealed
from actors.run_events.participant import LeaveAnnounced, PeerUnreachable, ProcessRestarted
from actors.run_events.run_end import ParticipantLeft
from orchestrator.telemetry.format.states import ABSENT
from orchestrator.telemetry.incidents.absence_style import AbsenceStyle, TakeEvent
from orchestrator.telemetry.incidents.incident import Change, Notice, about
from orchestrator.telemetry.incidents.run_history import RunHistory
from orchestrator.telemetry.incidents.waiting import waiting_for

GOES = frozenset(event.__name__ for event in (MemberDied, MemberLeft, ParticipantLeft))
OF_ABSENCE = GOES | {
    event.__name__
    for event in (
        LeaveAnnounced, PartitionDetected, PartitionHealed, PeerUnreachable, ProcessRestarted, QuorumLost, StepPaused,
    )
}  # fmt: skip
"""The events that a machine causes by being switched off and on."""
CUT_OFF = "; they may be on, but no machine with an open port is there to connect them: see `tessera relay`"


def _ways(status: MeshStatus) -> dict[str, str]:
    """Return by their addresses the machines through which members behind routers find each other now."""
    present = (member for member in status.participants if member.state not in ABSENT)
    relays = {address: f"the relay at {address}" for address in status.relays}
    return {member.address: member.name for member in present if member.address} | relays


def only_way(status: MeshStatus) -> str:
    """Return a warning if the members of a club meet through a single machine, or else an empty text."""
    ways = list(_ways(status).values())
    if len(ways) != 1 or sum(not member.address for member in status.participants) < 2:
        return ""
    advice = "a friend lets her router open a port, by starting with `tessera join mesh.map_port=true`"
    if status.relays:
        advice = "the host adds a second relay with `mesh.relays`, or a member opens a port"
    return (
        f"only {ways[0]} can be reached from outside: while that machine is off, the others may not find each other. "
        f"It helps if {advice}."
    )


class CalmAbsences(AbsenceStyle):
    """Calls an absent member away, says for whom the run waits, and raises no alarm."""

    warns_of_lost_voters = False
    counts_pauses = False  # a night's pause says nothing of speed
    narrates_waits = True
    grace_s = 60.0  # members need at most this long to go from one run to the next
    hidden_events = ("CorpusMissing", "CorpusReadable", "CodecChecked")  # each return brings them
    wait_note = "The run goes on by itself when they are here."

    def look_of(self, state: str) -> tuple[str, str, str]:
        return ("away", "○", "bright_black") if state in ABSENT else super().look_of(state)

    def absentees(self, states: Mapping[str, int]) -> list[str]:
        away = sum(states.get(state, 0) for state in ABSENT)
        return [f"{away} away"] if away else []

    def expected_wait(self, status: MeshStatus) -> str:
        return waiting_for(status)

    def wait_hint(self, status: MeshStatus) -> str:
        return CUT_OFF if status.phase != RunPhase.STARTING and not _ways(status) else ""

    def risk(self, status: MeshStatus) -> str:
        return only_way(status)

    def without_usual_signs(self, status: MeshStatus) -> MeshStatus:
        """Members that switch off together look like a partition, and their missing answers like bad health."""
        events = tuple(event for event in status.events if event.name not in OF_ABSENCE)
        return replace(status, events=events, beyond=(), health=0 if status.away else status.health)

    def narrator(self, history: RunHistory) -> TakeEvent:
        return Absences(history).take


@dataclass
class Absences:
    """Tells in one calm line that a member has gone, and in one that it is back."""

    history: RunHistory

    def __post_init__(self) -> None:
        self._since: dict[str, float] = {}

    def take(self, at: float, event: Event) -> bool:
        """Take an event, and return whether that has said all about it."""
        name = str(event.data.get("name", event.participant))
        if event.name in GOES and name not in self._since and not self.history.is_over:
            self._since[name] = at
            self._tell(at, name, "left", "cannot be reached" if event.name == MemberDied.__name__ else "is away")
        elif event.name in (MemberJoined.__name__, ProcessRestarted.__name__) and name in self._since:
            self._tell(at, name, "joined", f"is back after {about(at - self._since.pop(name))}")
        return event.name in OF_ABSENCE

    def _tell(self, at: float, name: str, change: Change, what: str) -> None:
        self.history.add(Notice(at, Severity.INFO, name, at, is_settled=True, change=change, text=f"{name} {what}"))
