"""Participants that are away for a while: killed, frozen, cut off, restarted, or without their device processes.

`IncidentLog` passes events to `Outages`, which keeps one open `Outage` for each absent participant. The first report of
the absence opens it, and the participant's return ends it. It is *settled*, and shown in its final form, once its cost
in time is known. A *scheduled* fault is one that the user has injected on purpose.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.interface.fault_schedule import WRONG_WORK, FaultKind, FaultTarget, Lie, parse
from actors.run_events.base import RunEvent, Severity
from actors.run_events.driver import ParticipantAnswers, ParticipantKilled, ParticipantLost
from actors.run_events.faults import FaultInjected
from actors.run_events.membership import MemberDied, MemberJoined
from actors.run_events.nodes import NodeLost, RunRestarted
from actors.run_events.parameters import SnapshotRestored, StateFetched
from actors.run_events.participant import ProcessRestarted, StateDropped
from orchestrator.telemetry.incidents.incident import Incident, Notice, about, names
from orchestrator.telemetry.incidents.run_history import RunHistory

SCHEDULED = {
    FaultKind.KILL: "was killed",
    FaultKind.FREEZE: "was frozen",
    FaultKind.PARTITION: "was cut off from the others",
    FaultKind.ONE_WAY: "was cut off in one direction",
    FaultKind.SLOW: "was slowed down",
}
MAX_TOLD = 5
"""The most outages that get a line each. More at once are merged into one line."""
SETTLE_S = 5.0
"""An outage is told when the step under way is committed, and its delay known, or after this time."""
DIED = "stopped unexpectedly"
SILENT = "did not answer"
NO_SHARDS = "lost a device process"


@dataclass
class Outage(Incident):
    """One participant is away."""

    cause: str = SILENT
    needs_state: bool = False
    """Whether the participant's process or shards are new, so that it is back when it has the state of its stage."""
    until: float | None = None
    """When a scheduled fault ends by itself, unless others notice it."""
    seen_by_mesh: bool = True
    """Whether the mesh has noticed the outage; False while only the driver misses the participant."""
    source: str = ""
    """The clause that says where the state came from."""
    effect: str = ""
    """The clause that says what the outage has cost."""
    has_restarted: bool = False
    """Whether the participant's new process runs, and lacks only the state."""

    @property
    def is_back(self) -> bool:
        """Whether the participant has returned."""
        return self.ended is not None and not self.cut_short

    @property
    def sentence(self) -> str:
        """What happened, how long it took, where the state came from, and what the run has lost."""
        what = f"{self.participant} {self.cause}"
        if self.ended is None and self.has_restarted:
            return f"{self.participant} has started again, and waits for the state of its stage"
        if self.ended is None:
            return f"{what} and is not back yet"
        if self.cut_short:
            return f"{what.removesuffix(',')}, and the run ended before it was back"
        return f"{what} and is back after {about(self.ended - self.began)}{self.source}{self.effect}"


class Outages:
    """Follows who is away. One outage is reported by many participants, and by the driver.

    There are four kinds, which differ in what ends them:

        what has happened             opened by                          ended by
        it is silent for a while      MemberDied                         MemberJoined(returned)
        its process or shards died    ProcessRestarted, StateDropped     StateFetched, SnapshotRestored
        only the driver misses it     ParticipantLost                    ParticipantAnswers
        a scheduled fault             FaultInjected                      its time, or as above if noticed or a kill

    The first `case` of `take` that matches wins, so those that ignore a report stand before the general ones.
    """

    def __init__(self, history: RunHistory) -> None:
        self._history = history
        self._open: dict[str, Outage] = {}
        self._unsettled: list[Outage] = []
        """The outages that have ended, while the step under way is not committed yet."""
        self._alive: dict[str, int] = {}
        """Participant -> the incarnation with which it has returned. Reports that an earlier one has died are stale."""
        self._restarted: set[str] = set()
        """The restarted participants, which meet everybody as if for the first time."""

    def take(self, at: float, reporter: str, event: RunEvent) -> None:
        """Open, update or end an outage according to an event that `reporter` has reported at the time `at`."""
        match event:
            case MemberDied() if self._history.is_stopping:
                pass
            # A restarted reporter has forgotten who was away, so its first meeting with them counts as their return.
            case MemberJoined(name=name, returned=False) if reporter in self._restarted and name in self._open:
                if not self._open[name].needs_state and self._open[name].until is None:
                    self._end(at, name)
            case MemberDied(name=name) | MemberJoined(name=name) if reporter in self._open and reporter != name:
                pass  # ignore a reporter that is cut off itself: it misses all others
            case FaultInjected(participant=name, fault=fault) if name and parse(fault).what is FaultKind.LIE:
                lie = parse(fault).lie
                does = f"does wrong work from now on: {lie}" if lie in WRONG_WORK else f"lies about its {lie}"
                if lie is Lie.NAN:
                    does = "computes one NaN"
                text = f"{name} {does} (fault schedule)"
                self._history.add(Notice(at, Severity.WARNING, name, at, is_settled=True, text=text))
            case FaultInjected(participant=name) if name:
                self._fault(at, event)
            case ParticipantKilled(participant=name):
                self._open.pop(name, None)
                self._history.gone.add(name)
                self._history.add(
                    Notice(at, Severity.WARNING, name, at, is_settled=True, change="lost", text=event.sentence)
                )
            case NodeLost(participants=gone) | RunRestarted(participants=gone):  # its own notice covers them
                self._history.gone.update(gone)
                for name in self._open.keys() & set(gone):
                    self._history.remove(self._open.pop(name))
            case ParticipantLost(participant=name, died=died) if name not in self._open:
                self._begin(at, name, DIED if died else SILENT).seen_by_mesh = False
            case ParticipantAnswers(participant=name) if name in self._open and not self._open[name].seen_by_mesh:
                self._end(at, name)
            case MemberDied(name=name, refused=refused, incarnation=incarnation):
                if incarnation >= self._alive.get(name, 0):
                    self._begin(at, name, DIED if refused else SILENT)
            case ProcessRestarted(participant=name):
                outage = self._begin(at, name, DIED)
                outage.needs_state = outage.has_restarted = True
                self._restarted.add(name)
            case StateDropped(participant=name, overdue=True, reason=reason):
                self._begin(at, name, f"restarted its device processes, since {reason},").needs_state = True
            case StateDropped(participant=name, after_error=True):
                self._begin(at, name, "restarted its device processes after an exception").needs_state = True
            case StateDropped(participant=name, planned=False):
                self._begin(at, name, NO_SHARDS).needs_state = True
            case MemberJoined(name=name, incarnation=incarnation, returned=True):
                self._alive[name] = max(incarnation, self._alive.get(name, 0))
                if name in self._open and not self._open[name].needs_state:
                    self._end(at, name)
            case StateFetched(participant=name, providers=providers):
                self._end(at, name, f" with the state from {names(providers)}")
            case SnapshotRestored(participant=name):
                self._end(at, name, " with the state from its disk")
            case _:
                pass

    def _fault(self, at: float, event: FaultInjected) -> None:
        fault = parse(event.fault)
        kills = fault.what is FaultKind.KILL
        cause = "had a device process killed" if kills and fault.part is FaultTarget.SHARD else SCHEDULED[fault.what]
        outage = self._begin(at, event.participant, f"{cause} (fault schedule)")
        outage.needs_state = kills
        if fault.what is FaultKind.SLOW:
            outage.change = None
        outage.until = None if kills else at + fault.seconds

    def _begin(self, at: float, name: str, cause: str) -> Outage:
        """Return a participant's open outage, or open one.

        The new outage is not recorded if the run is over, or if the participant is joining, gone or behind a partition.
        """
        if (known := self._open.get(name)) is not None:
            known.seen_by_mesh = True
            known.until = None
            return known
        outage = Outage(at, Severity.WARNING, name, change="lost", cause=cause)
        history = self._history
        if not (history.is_over or name in history.joining | history.gone | history.partitioned):
            self._open[name] = outage
            history.add(outage)
        return outage

    def _end(self, at: float, name: str, source: str = "") -> None:
        if (outage := self._open.pop(name, None)) is not None:
            outage.ended = max(at, outage.began)
            outage.source = source
            self._unsettled.append(outage)

    def advance(self, now: float, committed: bool) -> None:
        """End scheduled faults that nobody has noticed, and settle what has ended before the newest commit."""
        for name, outage in list(self._open.items()):
            if outage.until is not None and now >= outage.until:
                self._end(outage.until, name)
        for outage in list(self._unsettled):
            assert outage.ended is not None
            if committed or now - outage.ended >= SETTLE_S:
                outage.effect = self._history.effect(outage.began, outage.ended, committed=committed)
                outage.is_settled = True
                self._unsettled.remove(outage)


def in_few_lines(incidents: list[Incident]) -> list[Incident]:
    """Replace outages that are told together by one notice if they are many: perhaps a switch has failed."""
    merged: list[Incident] = []
    for is_over in (False, True):
        outages = [incident for incident in incidents if isinstance(incident, Outage) and incident.is_back is is_over]
        if len(outages) > MAX_TOLD:
            merged += outages
            state = "were away and are back" if is_over else "are away"
            text = f"{len(outages)} participants {state}: {names([incident.participant for incident in outages])}"
            incidents = [*incidents, Notice(outages[0].began, Severity.WARNING, ended=outages[-1].ended, text=text)]
    return [incident for incident in incidents if incident not in merged]
