"""Says for whom a run waits. In a hosted run people switch their machines off, so none of this is a fault."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace

from actors.interface.status import AwaitedStatus, Event, MeshStatus, RunPhase
from actors.run_events.base import Severity
from actors.run_events.leadership import QuorumLost, StepPaused
from actors.run_events.membership import MemberDied, MemberJoined, MemberLeft, PartitionDetected, PartitionHealed
from actors.run_events.participant import LeaveAnnounced, PeerUnreachable, ProcessRestarted
from actors.run_events.run_end import ParticipantLeft
from orchestrator.telemetry.format.states import empty_stages
from orchestrator.telemetry.incidents.incident import MAX_NAMES, Change, Notice, about, names
from orchestrator.telemetry.incidents.run_history import RunHistory

GOES = frozenset(one.__name__ for one in (MemberDied, MemberLeft, ParticipantLeft))
OF_ABSENCE = GOES | {
    one.__name__
    for one in (
        LeaveAnnounced, PartitionDetected, PartitionHealed, PeerUnreachable, ProcessRestarted, QuorumLost, StepPaused,
    )
}  # fmt: skip
"""The events that a machine causes by being switched off and on."""
_OVER = (RunPhase.FINISHED, RunPhase.STOPPED, RunPhase.LEFT, RunPhase.FAILED)
CUT_OFF = "; they may be on, but no machine with an open port is there to connect them: see `tessera relay`"


def _ways(status: MeshStatus) -> dict[str, str]:
    """Return by their addresses the machines through which members behind routers find each other now."""
    present = (one for one in status.participants if one.state not in ("dead", "left"))
    return {one.address: one.name for one in present if one.address} | {x: f"the relay at {x}" for x in status.relays}


def only_way(status: MeshStatus) -> str:
    """Return a warning if the members of a club meet through a single machine, or else an empty text."""
    ways = list(_ways(status).values())
    if not status.members_return or len(ways) != 1 or sum(not one.address for one in status.participants) < 2:
        return ""
    advice = "a friend lets her router open a port, by starting with `tessera join mesh.map_port=true`"
    if status.relays:
        advice = "the host adds a second relay with `mesh.relays`, or a member opens a port"
    return (
        f"only {ways[0]} can be reached from outside: while that machine is off, the others may not find each other. "
        f"It helps if {advice}."
    )


def _needs(status: MeshStatus) -> list[tuple[str, str]]:
    """Return who is needed, and what for. The first is empty for a stage that nobody is known to hold."""
    if status.phase == RunPhase.STARTING and status.away:  # the first decision needs all first members
        return [(name, f"stage {stage}") for name, stage in sorted(status.away.items())]
    if status.awaited is not None:
        return _needs_of_labs(status.awaited)
    needs = []
    named = set[str]()
    for stage in empty_stages(status):
        holders = sorted(name for name, held in status.away.items() if held == stage)[:MAX_NAMES]
        needs.append((" or ".join(holders), f"stage {stage}"))
        named.update(holders if len(holders) == 1 else ())
    lost = sorted(vote.name for vote in status.votes if vote.lost and vote.name in status.away.keys() - named)
    lacking = status.quorum - (len(status.votes) - len(lost))
    if lost and lacking > 0:
        needs.append((f"{f'{lacking} of ' * (lacking < len(lost))}{names(lost)}", "for a majority"))
    return needs


def _needs_of_labs(awaited: AwaitedStatus) -> list[tuple[str, str]]:
    needs = [(" or ".join(labs), f"stage {stage}") for stage, labs in sorted(awaited.disks.items())]
    if awaited.for_checkpoint and not needs:
        needs.append((" or ".join(awaited.for_checkpoint), "to open the checkpoint"))
    return needs or [("the trustees", "no disk has the run's state")]


def _way_out(status: MeshStatus) -> str:
    """Return how the trustees of a club of labs can end a wait for a disk, if each stage has another machine."""
    if status.awaited is None or status.awaited.for_checkpoint:
        return ""
    absent = [name for labs in status.awaited.disks.values() for name in labs]
    others = tuple(member for member in status.participants if member.name not in absent)  # gossip may be behind
    if empty_stages(replace(status, participants=others)):
        return ""
    if status.checkpoint is not None:
        commit = status.checkpoint[1]
        command = f"tessera set {status.run_id} checkpoint.resume_commit={commit}"
        return f"; to give up the steps after {commit:,} instead, the trustees run `{command}`"
    if absent:
        lab = re.sub(r"-[0-9]+$", "", absent[0])  # a further box has a number after its lab's name
        return f"; if {lab} is gone for good, a trustee proposes `tessera trustee remove {lab}`"
    return ""


def needed_people(status: MeshStatus) -> list[str]:
    """Return the people whom `waiting_for` names, without the reasons: `Ada`, `Bo or Cy`."""
    needs = [] if status.phase in _OVER else _needs(status)
    return list(dict.fromkeys(who or "another member" for who, _ in needs))


def waiting_for(status: MeshStatus) -> str:
    """Return what has to happen before the next step, with the names of those who are needed; empty if nothing."""
    if status.phase in _OVER:
        return ""
    if needs := [f"{who} ({why})" if who else f"a machine for {why}" for who, why in _needs(status)]:
        is_cut_off = status.members_return and status.phase != RunPhase.STARTING and not _ways(status)
        return f"waiting for {names(needs)}{CUT_OFF * is_cut_off}{_way_out(status)}"
    return status.paused and f"waiting: {status.paused}"


def awaited_members(status: MeshStatus) -> str:
    """Return what `waiting_for` does if somebody is absent, and else an empty text."""
    text = waiting_for(status)
    return text if text.startswith("waiting for") else ""


@dataclass
class Absences:
    """Tells in one calm line that a member of a hosted run has gone, and in one that it is back."""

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
