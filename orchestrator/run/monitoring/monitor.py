"""Polls the participants of a run, and forwards their commits and events to the telemetry until the run ends.

Once the participants are started, the driver calls `RunMonitor.wait_for_end`. Each pass of that loop asks every
participant for its news, passes them on, lets the supervisor act if there is one, and checks whether the run has ended.
The monitor only observes: the participants train without it. An *era* counts the run's rollbacks.

Ordinarily, the run fails here if a participant reports a failure, or if none answers for a minute. Three cases differ:

- A *supervised* run (`supervise`) replaces participants. One participant's failure is left to the supervisor, unless it
  reports a damaged checkpoint, and silence has no limit while some participant may still return.
- A *patient* monitor (`is_patient`, in a club) also waits without a limit, since members are often away.
- A *resting* monitor (`rests`, for a club or a contributor) uses long polls while there is no news.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import ray

from actors.interface.spec import MIN_TIMEOUT_S
from actors.interface.status import Event, MeshStatus, PollAnswer
from actors.run_events.driver import ParticipantAnswers, ParticipantLost
from actors.run_events.nodes import NodeEnding
from actors.run_events.run_end import RunStopping
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.recovery.deadlines import LAST_SAVE_TIMEOUTS
from orchestrator.run.ending.errors import RunFailedError, StopRequestedError
from orchestrator.run.ending.interrupts import sigterm_postponed
from orchestrator.run.monitoring.commit_order import CommitOrder
from orchestrator.run.monitoring.scenario import DriverFaults, ScheduledChurn
from orchestrator.run.monitoring.standstills import StandstillLog, combined
from orchestrator.run.participants.launcher import GONE_FOR_GOOD, LaunchedParticipant
from orchestrator.telemetry.telemetry import Telemetry

POLL_INTERVAL_S = 0.25
SERVING_POLL_INTERVAL_S = 1.0
"""The time between polls in a run that only serves. It has no commits to show, and each poll interrupts the threads of
a shard."""
STATUS_INTERVAL_S = 1.0
POLLS_PER_STEP = 8
"""Long steps are polled about this often, but at least every `SERVING_POLL_INTERVAL_S`. Each poll takes processor time
from the shards."""
QUIET_S = 5.0
"""After this time without news, a monitor that `rests` stops polling, and lets its participants answer when they have
some."""
POLL_TIMEOUT_S = 0.5
"""How long one pass of the loop waits for answers. Late answers are taken in a later pass."""
ABSENT_POLL_INTERVAL_S = 2.0
"""How often a participant that is lost or has left is polled, in case it comes back."""
LOST_AFTER_S = 20.0
"""A participant that has not answered for this long counts as lost until it answers again."""
ALL_LOST_AFTER_S = 60.0
"""If no participant has answered for this long, the run fails here."""
END_GRACE_S = 10.0
"""Once one participant reports the end of the run, the others have this long to report it."""
SAVE_GRACE_S = (LAST_SAVE_TIMEOUTS + 1) * max(MIN_TIMEOUT_S.values())
"""Replaces `END_GRACE_S` while others still write a last checkpoint. They give up earlier by themselves."""
STRANDED_S = 5.0
"""Participants that want to leave end after this time without a quorum: nobody can let them go."""

ENDED = ("finished", "stopped")
ABSENT = ("lost", "left", "failed")


@dataclass
class PolledParticipant:
    """What the driver knows of one participant."""

    launched: LaunchedParticipant
    phase: str = "starting"
    """The phase, as the participant reported it last; `lost` if it does not answer."""
    pending: Any = None
    """Ray object of the poll under way."""
    polled_at: float = 0.0
    """Monotonic clock in seconds."""
    last_event: int = 0
    """Number of the newest event that was received."""
    last_slot: int = 0
    """The slot of the newest decision that was received."""
    is_stopping: bool = False
    """Whether its process has begun to stop with a last checkpoint."""
    is_dead: bool = False
    """Whether Ray has reported that it will never restart the actor."""
    may_be_back: bool = False
    """True after the first poll that fails with actor death. Ray reports deaths seconds late, so the restarted actor
    may already have news; poll again before ending."""
    last_commit: tuple[int, int] = (0, 0)
    """Era and commit of the newest record that was received."""
    answer: PollAnswer | None = None
    """Its newest answer."""
    owes_since: float | None = None
    """When its oldest unanswered poll was sent; None if it has answered the newest one."""
    notice_s: float | None = None
    """The seconds of warning that it was given before its node ends; None without a warning."""
    end_reason: str = ""
    """Why it has failed, or stops the run."""
    events: list[Event] = field(default_factory=list)
    """The events that the newest pass of the loop has brought. `Supervisor` reads them."""

    @property
    def is_answering(self) -> bool:
        """Whether it has answered the newest poll."""
        return self.owes_since is None

    def is_due(self, now: float) -> bool:
        """Whether to poll it again."""
        interval = ABSENT_POLL_INTERVAL_S if self.phase in ABSENT else 0.0
        return self.pending is None and now - self.polled_at > interval


Supervise = Callable[[Sequence[PolledParticipant], MeshStatus | None], bool]
"""See `Supervisor.poll`."""


class RunMonitor:
    """The driver's loop. Any participant may be lost at any time: the run continues without it.

    Args:
        started: the participants; those that join later are appended to it, and those that are gone removed.
        first_commit: number of the step that the run begins with.
        telemetry: receives commits in order, events, and the status of the mesh.
        faults: faults that hit the driver.
        churn: scheduled joins and leaves.
        check_commit: called with each commit; may raise RunFailedError.
        renew: extends tickets. It is called about once a second with a MeshActor that answers.
        is_told_to_leave: whether a user has asked this site to leave, by another command.
        save_grace_s: `SAVE_GRACE_S` for this run's stages.
        on_status: called about once a second with the status that a participant reports.
        after: the last commit that the report has from an earlier driver.
        is_patient: wait without a limit for participants that do not answer, as a hosted run does.
        rests: wait for news while there is none. `on_status` and `renew` are then called only every few seconds.
        supervise: called in each pass of the loop. With it, the failure of one participant is not that of the run.
    """

    def __init__(
        self,
        started: Sequence[LaunchedParticipant],
        first_commit: int,
        telemetry: Telemetry,
        faults: DriverFaults,
        churn: ScheduledChurn,
        check_commit: Callable[[CommitRecord], None] = lambda record: None,
        renew: Callable[[Any], None] = lambda actor: None,
        is_told_to_leave: Callable[[], bool] = lambda: False,
        save_grace_s: float = SAVE_GRACE_S,
        on_status: Callable[[MeshStatus], None] = lambda status: None,
        after: CommitRecord | None = None,
        is_patient: bool = False,
        rests: bool = False,
        supervise: Supervise | None = None,
    ) -> None:
        self._supervise = supervise
        self._rests = rests
        self._standstills = None if is_patient else StandstillLog()
        """None with `is_patient`: waiting for members is normal in a club, so it is not logged as a standstill."""
        self._news_at = time.monotonic()
        self._on_status = on_status
        self._is_patient = is_patient or supervise is not None
        self._renew = renew
        self._is_told_to_leave = is_told_to_leave
        self._save_grace_s = save_grace_s
        self._started = started
        self._telemetry = telemetry
        self._faults = faults
        self._churn = churn
        self._check_commit = check_commit
        self._polled: list[PolledParticipant] = []
        self._answered_at = time.monotonic()
        self._order = CommitOrder(first_commit)
        if after is not None:
            self._order.era = after.era
            self._order.step = after.step + 1
        self._looked_at = time.monotonic()
        self._status_at = 0.0
        self._voters: set[str] = set()
        self._step_s = 0.0
        """The duration of the newest commit."""
        self._round_step = 0
        """With local steps, the step under way within the round. Commits show it only when the round ends."""
        self._ended_at: float | None = None
        """When the first participant reported the end of the run."""
        self._no_quorum_since: float | None = None
        self._failure: RunFailedError | None = None
        """The first failure that a participant has reported. `_poll` raises it after reading the other answers."""

    def wait_for_end(self, interval_s: float = POLL_INTERVAL_S) -> str:
        """Return `finished` or `stopped`, as the participants report it. Raises RunFailedError, StopRequestedError."""
        while True:
            is_resting = self._rests and time.monotonic() - self._news_at > QUIET_S
            self._poll(awaits_news=is_resting)
            self._forward_commits()
            self._report_standstill()
            step = max(self._order.step, self._round_step)
            self._faults.inject_due(step, self._telemetry.event)
            self._churn.perform_due(step, self._telemetry.report)
            status = None if is_resting else self._forward_status()
            if self._supervise is not None and self._supervise(self._polled, status):
                self._forward_commits(skip_gaps=True)
                time.sleep(interval_s)
                continue  # the participants stop, but the run does not
            self._check_not_all_lost()
            phases = {participant.phase for participant in self._polled}
            if self._end_is_reported():
                self._faults.inject_due(self._order.step, self._telemetry.event)
                return "finished" if "finished" in phases else "stopped"
            if self._telemetry.stop_requested:
                raise StopRequestedError
            if self._is_stranded() and self._is_told_to_leave():
                return "stopped"
            if phases == {"left"} and time.monotonic() - self._answered_at > END_GRACE_S:
                return "stopped"  # their processes have ended, and the run continues at other sites
            if is_resting and any(participant.pending is not None for participant in self._polled):
                continue  # `_poll` has waited
            time.sleep(max(interval_s, min(self._step_s / POLLS_PER_STEP, SERVING_POLL_INTERVAL_S)))

    def _report_standstill(self) -> None:
        if self._standstills is None:
            return
        present = [polled for polled in self._polled if polled.is_answering and polled.phase not in ABSENT]
        reports = [
            ((polled.answer.view, *polled.last_commit), polled.answer.standstill) for polled in present if polled.answer
        ]
        for event in self._standstills.take(combined(reports), (self._order.era, self._order.step)):
            self._telemetry.report(event)

    def _end_is_reported(self) -> bool:
        """Whether all participants have reported the end, or one has long ago. If so, forward the last commits."""
        phases = {participant.phase for participant in self._polled}
        if not phases & set(ENDED):
            return False
        self._ended_at = self._ended_at or time.monotonic()
        if self._supervise is not None:  # a newcomer that is just starting has nothing to report
            phases.discard("starting")
        saves = any(polled.is_stopping and polled.phase not in (*ENDED, *ABSENT) for polled in self._polled)
        grace_s = self._save_grace_s if saves else END_GRACE_S
        have_all_told = phases <= {*ENDED, *ABSENT} and not any(polled.may_be_back for polled in self._polled)
        if have_all_told or time.monotonic() - self._ended_at > grace_s:
            self._forward_commits(skip_gaps=True)
            return True
        return False

    @property
    def all_have_left(self) -> bool:
        """Whether the run continues without the participants of this site."""
        phases = {participant.phase for participant in self._polled}
        return "left" in phases and phases <= set(ABSENT)

    def _is_stranded(self) -> bool:
        return self._no_quorum_since is not None and time.monotonic() - self._no_quorum_since > STRANDED_S

    def has_ended(self) -> bool:
        """Forward news once, after a moment; return whether the run has ended here. Raises RunFailedError."""
        time.sleep(POLL_INTERVAL_S)
        self._poll()
        self._check_not_all_lost()
        self._forward_commits()
        return self._end_is_reported() or all(polled.phase in ABSENT for polled in self._polled)

    def wait_until_left(self) -> None:
        """Forward news until all participants of this site have left the run, or it has ended or has no quorum.

        That may take long: the last replica of a stage stays until somebody takes its place.
        """
        while any(polled.phase not in (*ENDED, *ABSENT) for polled in self._polled) and not self._is_stranded():
            self._poll()
            self._check_not_all_lost()
            self._forward_commits()
            self._forward_status()
            time.sleep(POLL_INTERVAL_S)
        self._forward_commits(skip_gaps=True)

    def _poll(self, *, awaits_news: bool = False) -> None:
        """Poll each participant that is due, wait briefly, and process the answers. Raises RunFailedError.

        With `awaits_news`, a participant answers only once it has news.
        """
        known = {id(participant.launched): participant for participant in self._polled}
        self._polled = [known.get(id(launched)) or PolledParticipant(launched) for launched in list(self._started)]
        now = time.monotonic()
        self._excuse_sleep(now)
        for participant in self._polled:
            participant.events = []
            if participant.is_due(now):
                participant.polled_at = now
                actor = participant.launched.actor
                newest = self._order.era, self._order.step, participant.last_event, participant.last_slot
                participant.pending = actor.await_news.remote(*newest) if awaits_news else actor.poll.remote(*newest)
                participant.owes_since = participant.owes_since or now
        asked = [participant for participant in self._polled if participant.pending is not None]
        # Wait only for polls sent just now. A participant that is late already may be on a dead node.
        awaited = [polled.pending for polled in asked if awaits_news or polled.owes_since == now]
        ray.wait(awaited, num_returns=len(awaited), timeout=SERVING_POLL_INTERVAL_S if awaits_news else POLL_TIMEOUT_S)
        ready, _ = ray.wait([polled.pending for polled in asked], num_returns=len(asked), timeout=0)
        for participant in self._polled:
            if participant.pending is None:
                continue
            if participant.pending in ready:
                with sigterm_postponed():
                    self._receive(participant)
            elif now - participant.polled_at > LOST_AFTER_S:
                participant.pending = None
                self._mark_lost(participant, f"no answer for {LOST_AFTER_S:.0f} s")
        if self._failure is not None:  # only now, since another participant's answer may have the traceback
            self._forward_commits(skip_gaps=True)
            raise self._failure

    def _check_not_all_lost(self) -> None:
        """Raise RunFailedError if all participants have been absent for too long, unless the run may wait for them."""
        are_absent = all(participant.phase in ABSENT for participant in self._polled)
        may_return = self._is_patient and not all(participant.is_dead for participant in self._polled)
        if are_absent and not may_return and time.monotonic() - self._answered_at > ALL_LOST_AFTER_S:
            raise RunFailedError(f"No participant of this site has answered for {ALL_LOST_AFTER_S:.0f} s.")

    def _excuse_sleep(self, now: float) -> None:
        """Extend the participants' deadlines by a long time in which this process did not run, as in a suspend."""
        slept = now - self._looked_at
        self._looked_at = now
        if slept > LOST_AFTER_S:
            self._answered_at = min(now, self._answered_at + slept)
            for participant in self._polled:
                if participant.pending is not None:
                    participant.polled_at += slept
                if participant.owes_since:
                    participant.owes_since += slept

    def _receive(self, participant: PolledParticipant) -> None:
        """Update a participant from the answer to its poll, and pass on its commits, decisions and events."""
        pending = participant.pending
        participant.pending = None
        try:
            result: PollAnswer | tuple[PollAnswer, MeshStatus | None] = ray.get(pending)
        except ray.exceptions.RayTaskError:
            raise
        except ray.exceptions.RayError as error:  # Ray has many ways to say that a process or its node is gone
            participant.is_dead = isinstance(error, GONE_FOR_GOOD)
            self._mark_lost(participant, "its mesh process died", died=True)
            return
        answer, status = result if isinstance(result, tuple) else (result, None)
        self._answered_at = time.monotonic()
        if answer.has_news or answer.phase != participant.phase:
            self._news_at = self._answered_at
        if participant.phase == "lost":
            name = participant.launched.spec.name
            self._telemetry.report(ParticipantAnswers(name), name)
        participant.phase = answer.phase
        participant.answer = answer
        participant.owes_since = None
        participant.end_reason = answer.failure or participant.end_reason
        participant.is_dead = False
        participant.may_be_back = False
        self._order.add(answer.records)
        if answer.records:
            participant.last_commit = (answer.records[-1].era, answer.records[-1].commit)
        for proven in answer.decisions:
            participant.last_slot = max(participant.last_slot, proven.decision.slot)
            self._order.note_rollbacks(proven.decision.rollbacks)
            self._telemetry.decided(proven)
        for number, event in answer.events:
            participant.last_event = number
            participant.events.append(event)
            if event.name == RunStopping.__name__:
                participant.is_stopping = True
                participant.end_reason = answer.failure or event.data.get("reason", "")
            elif event.name == NodeEnding.__name__:
                participant.notice_s = event.data["notice_s"]
            self._telemetry.event(event)
        if answer.failure and answer.phase == "failed" and (self._supervise is None or answer.damaged_checkpoint):
            self._failure = self._failure or RunFailedError(answer.failure, answer.damaged_checkpoint)
        if status is not None and participant.phase not in ABSENT:
            with contextlib.suppress(ray.exceptions.RayError):
                self._take_status(status, participant)

    def _mark_lost(self, participant: PolledParticipant, reason: str, *, died: bool = False) -> None:
        if died:
            participant.is_stopping = False
        participant.may_be_back = died and not participant.is_dead and participant.phase not in (*ENDED, *ABSENT)
        if participant.phase not in ABSENT:
            participant.phase = "lost"
            name = participant.launched.spec.name
            self._telemetry.report(ParticipantLost(name, reason, died), name)

    def _forward_commits(self, *, skip_gaps: bool = False) -> None:
        """Forward commits in order; see `CommitOrder.due`."""
        with sigterm_postponed():  # or some outputs would lack a step, or have it twice
            for record in self._order.due(time.monotonic(), skip_gaps=skip_gaps):
                self._step_s = record.seconds
                self._telemetry.commit(record)
                self._check_commit(record)

    def _forward_status(self) -> MeshStatus | None:
        """Once a second, forward the status that one participant reports, and return it."""
        interval_s = POLL_INTERVAL_S if self._is_one_just_silent() else STATUS_INTERVAL_S
        if time.monotonic() - self._status_at < interval_s:
            return None
        self._status_at = time.monotonic()
        observer = self._observer()
        if observer is None:
            return None
        with contextlib.suppress(ray.exceptions.RayError):
            call = observer.launched.actor.status.remote()
            ready, _ = ray.wait([call], timeout=1.0)
            if ready:
                status: MeshStatus = ray.get(call)
                self._take_status(status, observer)
                return status
        return None

    def _is_one_just_silent(self) -> bool:
        """Whether a participant of a supervised run has just fallen silent.

        The status is then fetched more often, since the run may lack a quorum until its supervisor has seen that.
        """
        now = time.monotonic()
        silences = (now - polled.owes_since for polled in self._polled if polled.owes_since is not None)
        return self._supervise is not None and any(seconds < LOST_AFTER_S for seconds in silences)

    def _observer(self) -> PolledParticipant | None:
        """Return whom to ask for the status. In a large run, only voters get a commit's details without asking."""
        present = [polled for polled in self._polled if polled.phase not in ABSENT]
        present = [polled for polled in present if polled.is_answering] or present
        if self._supervise is not None:  # a newcomer, or one that is cut off, knows less of the run
            newest = max(
                (polled.answer.view for polled in present if polled.answer and polled.answer.is_member), default=-1
            )
            present = [polled for polled in present if polled.answer and polled.answer.view >= newest]
        voter = next((polled for polled in present if polled.launched.spec.name in self._voters), None)
        return voter or max(present, key=lambda polled: polled.last_commit, default=None)

    def _take_status(self, status: MeshStatus, participant: PolledParticipant) -> None:
        self._voters = {vote.name for vote in status.votes if not vote.lost}
        if _has_quorum(status):
            self._no_quorum_since = None
        else:
            self._no_quorum_since = self._no_quorum_since or time.monotonic()
        self._round_step = max(status.round_losses, default=-1) + 1
        self._telemetry.status(status)
        self._on_status(status)
        self._renew(participant.launched.actor)


def _has_quorum(status: MeshStatus) -> bool:
    """Whether most votes can be had, as far as that participant knows any."""
    return not status.votes or 2 * sum(not vote.lost for vote in status.votes) > len(status.votes)
