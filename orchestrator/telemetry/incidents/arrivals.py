"""Follows the participants that come and go as planned, and says who is awaited before the first step.

One join or leave causes events at many participants. `IncidentLog` passes them to `Arrivals`, which merges them into
one *incident*: a sentence for the user, with a beginning and an end. Unplanned absences are in `outages`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import zip_longest

from actors.interface.status import MeshStatus
from actors.run_events.base import RunEvent, Severity
from actors.run_events.driver import NewcomerFailed, NewcomerStarted
from actors.run_events.membership import MemberJoined, MemberLeft
from actors.run_events.nodes import NodeLost, RunRestarted
from actors.run_events.participant import LeaveAnnounced, ProcessRestarted, StageRequested, StageServed
from actors.run_events.planning import ViewChanged
from actors.run_events.run_end import ParticipantLeft, RunFinished, RunStopping
from orchestrator.telemetry.incidents.absence_style import absences_in
from orchestrator.telemetry.incidents.incident import Change, Incident, about, names
from orchestrator.telemetry.incidents.run_history import RunHistory
from orchestrator.telemetry.incidents.waiting import waiting_for


@dataclass
class Planned(Incident):
    """An expected incident, which is shown to the user only once it has ended."""

    @property
    def time(self) -> float:
        """The end of the incident if it was completed, and otherwise its beginning."""
        return self.began if self.ended is None or self.cut_short else self.ended


@dataclass
class Gathering(Planned):
    """The participants of the run find each other."""

    here: int = 0
    expected: int = 0

    @property
    def sentence(self) -> str:
        """How many are here, and after how long."""
        seconds = f" ({about(self.ended - self.began)})" if self.ended is not None else ""
        return f"{self.here} of {self.expected} participants are here{seconds}"


@dataclass
class Arrival(Planned):
    """A participant joins a run that trains."""

    stage: int | None = None

    @property
    def sentence(self) -> str:
        """Whether it has joined, and what it serves."""
        if self.ended is None:
            return f"{self.participant} is joining"
        if self.cut_short:
            return f"{self.participant} had not joined when the run ended"
        stage = "" if self.stage is None else f" and serves stage {self.stage}"
        return f"{self.participant} has joined{stage} ({about(self.ended - self.began)})"


@dataclass
class Leaving(Planned):
    """A participant leaves a run that continues."""

    reason: str = ""
    keeps_vote: bool = False
    """Whether the process has ended while it stays in the committed view. No change of view will announce its return.
    """

    @property
    def sentence(self) -> str:
        """Whether it has left, and why."""
        reason = f": {self.reason}" if self.reason else ""
        if self.ended is None or self.cut_short:
            return f"{self.participant} wants to leave{reason}"
        if self.keeps_vote:
            return f"{self.participant} has gone away"
        return f"{self.participant} has left; the run continues without it{reason}"


class Arrivals:
    """Follows the start of the run, joins and leaves.

    A participant's own events reach only its site. Other sites see it in gossip, and then in the committed view.

    The usual sequences of events are:

        start:  MemberJoined, until all `expected` participants are here
        join:   NewcomerStarted or StageRequested -> StageServed -> ViewChanged(joined)
        leave:  LeaveAnnounced -> ViewChanged(left), MemberLeft or ParticipantLeft

    A participant may also end its process but stay in the view (`Leaving.keeps_vote`). Its return is then no join. If
    its node is lost or the run restarts, its unfinished join or leave is removed.

    Args:
        history: receives the incidents.
        began: when the user started it.
        expected: participants that the run begins with; 0 if that is not known.
    """

    def __init__(self, history: RunHistory, began: float, expected: int) -> None:
        self._history = history
        self._present: dict[str, float] = {}
        """Participant -> when gossip first had it."""
        self._voters: set[str] = set()
        """Participants that were seen to enter or drop out of the view. If one enters again, that is the end of an
        outage, and no join."""
        self._dropped: set[str] = set()
        """Participants that are out of the view now."""
        self._start: Gathering | None = Gathering(began, Severity.INFO, expected=expected) if expected else None
        self._joins: dict[str, Arrival] = {}
        self._leaves: dict[str, Leaving] = {}

    def take(self, at: float, reporter: str, event: RunEvent) -> None:
        """Update the joins and leaves with an event that `reporter` has reported at the time `at`."""
        if isinstance(event, MemberJoined | RunRestarted):  # a report may go on after a stop
            self._history.is_stopping = False
        match event:
            case MemberJoined(name=name, returned=returned):
                if returned and self._has_left(name):
                    self._joining(at, name)
                if returned or name not in self._history.gone:  # a newcomer also hears of members that are gone
                    self._found(at, name)
            case NewcomerStarted(participant=name) | StageRequested(participant=name):
                if name not in self._present or name in self._leaves:
                    self._joining(at, name)
            case ProcessRestarted(participant=name) if name in self._leaves:
                self._joining(at, name)
            case NewcomerFailed(participant=name):
                self._history.joining.discard(name)
                if name in self._joins:
                    self._history.remove(self._joins.pop(name))
            case StageServed(participant=name, stage=stage) if name in self._joins:
                self._joins[name].stage = stage
            case ViewChanged(joined=joined, left=left, stages=stages):
                self._voters.update(left)
                self._dropped = self._dropped.union(left).difference(joined)
                for name, served in zip_longest(joined, stages[: len(joined)]):
                    self._joined(at, name, served)
                for name in left:
                    if name not in joined:
                        self._left(at, name)
            case LeaveAnnounced(participant=name, reason=reason) if name not in self._leaves:
                self._leaves[name] = leave = Leaving(at, Severity.INFO, name, reason=reason)
                self._history.add(leave)
            case MemberLeft(name=name) if not self._history.is_over:
                self._left(at, name, certainly=True)
            case ParticipantLeft():
                self._left(at, reporter, certainly=True)
            case NodeLost(participants=gone) | RunRestarted(participants=gone):  # its own notice covers them
                for name in gone:
                    for unfinished in (self._joins.pop(name, None), self._leaves.pop(name, None)):
                        if unfinished is not None and unfinished.ended is None:
                            self._history.remove(unfinished)
            case RunStopping():
                self._history.is_stopping = True
            case RunFinished():
                self._history.is_over = True
            case _:
                pass

    def _found(self, at: float, name: str) -> None:
        """Note that gossip has a participant, and end the gathering once all first participants are here."""
        self._present.setdefault(name, at)
        self._history.gone.discard(name)
        if self._start is not None:
            self._start.began = min(self._start.began, at)  # an earlier process has begun this report
            self._start.here = len(self._present)
            if self._start.here >= self._start.expected:
                self._start.ended = at
                self._start.is_settled = True
                self._history.add(self._start)
                self._start = None

    def _has_left(self, name: str) -> bool:
        return name in self._leaves and self._leaves[name].ended is not None

    def _joining(self, at: float, name: str) -> None:
        """Open a join, for the first time or again. A participant that has kept its vote is back without one."""
        if (leave := self._leaves.pop(name, None)) is not None and leave.ended is None:
            self._history.remove(leave)  # the process that wanted to leave has ended first
        if leave is not None and leave.keeps_vote and name not in self._dropped:
            self._voters.add(name)
            self._history.gone.discard(name)
        elif name not in self._joins:
            self._joins[name] = join = Arrival(at, Severity.INFO, name)
            self._history.joining.add(name)
            self._history.gone.discard(name)
            self._history.add(join)

    def _joined(self, at: float, name: str, stage: int | None) -> None:
        """Complete a participant's join, now that it is in the committed view."""
        if self._has_left(name):
            self._joining(at, name)
        elif name not in self._voters:
            self._joining(self._present.get(name, at), name)
        self._voters.add(name)
        if (join := self._joins.pop(name, None)) is not None:
            join.stage = join.stage if stage is None else stage
            self._complete(join, at, "joined")
            self._history.joining.discard(name)

    def _left(self, at: float, name: str, *, certainly: bool = False) -> None:
        """Handle a participant that is out of the committed view, or, with `certainly`, is known to have left.

        Without `certainly`, it has left only if it announced that. Otherwise it may come back.
        """
        if name in self._joins and not certainly:  # only the vote of its earlier process was removed
            return
        if (join := self._joins.pop(name, None)) is not None:
            self._history.joining.discard(name)
            self._history.remove(join)
        leave = self._leaves.get(name)
        if leave is None and certainly and name not in self._history.gone:
            leave = self._leaves[name] = Leaving(at, Severity.INFO, name)
            leave.keeps_vote = join is None and name not in self._dropped
            self._history.add(leave)
        if leave is not None and leave.ended is None:
            self._complete(leave, at, "left")
            self._history.gone.add(name)

    def _complete(self, incident: Planned, at: float, change: Change) -> None:
        incident.ended = at
        incident.is_settled = True
        incident.after_step = self._history.steps.committed
        incident.change = change


def awaited(status: MeshStatus, expected: Sequence[str]) -> str:
    """Say who is missing, or whose stage is not built yet.

    Args:
        status: the mesh, as one participant sees it.
        expected: names of the participants that the run begins with.
    """
    states = {member.name: member.state for member in status.participants}
    missing = [name for name in expected if states.get(name, "dead") in ("dead", "left")]
    needed = absences_in(status).expected_wait(status) if missing else waiting_for(status)
    if needed:
        return needed
    if missing:
        return f"waiting for {len(missing)} of {len(expected)} participants: {names(missing)}"
    building = [name for name in expected if states[name] == "joining"]
    if building:
        return f"building the model: {len(building)} of {len(expected)} participants are not ready ({names(building)})"
    if not expected:  # a guest does not know with whom the run begins
        return f"{status.observer} waits for the run to admit it"
    if not status.total_steps:
        return "all participants are here, and load the model"
    return "all participants are ready, the first step is under way"
