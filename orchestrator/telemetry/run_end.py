"""Corrects the states of participants while a run ends.

When a run ends, everybody leaves the mesh, and gossip takes that for faults. `Telemetry` passes each status through
`RunEnd`, so that the report does not show healthy participants as lost. *Contributors* are the machines that take part
in an open run.
"""

from __future__ import annotations

from dataclasses import replace

from actors.interface.status import Event, MeshStatus, ParticipantStatus, RunPhase
from actors.run_events.run_end import RunFinished, RunStopping

IN_DOUBT = ("suspect", "dead")


class RunEnd:
    """Follows the statuses and events of one start of a run, to tell when it begins to end."""

    def __init__(self) -> None:
        self._is_ending = False
        self._well: set[str] = set()
        """The participants that were neither suspect nor dead before the run began to end."""

    def take_event(self, event: Event) -> None:
        """Take an event, which may come before a status has it."""
        self._is_ending |= event.name in (RunStopping.__name__, RunFinished.__name__)

    def leavers(self, last: MeshStatus) -> list[ParticipantStatus]:
        """Return the healthy contributors with the state `left`, since the last status may be older than their exit."""
        names = self._well & {participant.name for participant in last.contributors} if self._is_ending else set()
        return [replace(participant, state="left") for participant in last.participants if participant.name in names]

    def corrected(self, status: MeshStatus) -> MeshStatus:
        """Return the status without what only the end of the run has caused."""
        has_ended = status.phase in (RunPhase.FINISHED, RunPhase.STOPPED)
        self._is_ending |= has_ended
        for event in status.events:
            self.take_event(event)
        if not self._is_ending:
            self._well = {participant.name for participant in status.participants if participant.state not in IN_DOUBT}
            return status
        contributors = {participant.name for participant in status.contributors}
        members = {vote.name for vote in (*status.votes, *status.non_voters)} - contributors

        def state(participant: ParticipantStatus) -> str:
            if has_ended and participant.state == "left" and participant.name in members:
                return "active"  # it was a member until the end
            is_dead_contributor = participant.state == "dead" and participant.name in contributors
            has_gone_quietly = participant.state == "suspect" or is_dead_contributor
            return "left" if has_gone_quietly and participant.name in self._well else participant.state

        participants = tuple(replace(participant, state=state(participant)) for participant in status.participants)
        return replace(status, participants=participants, away={} if has_ended else status.away)
