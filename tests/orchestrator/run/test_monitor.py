"""The driver's loop, with participants, Ray and clock replaced."""

from __future__ import annotations

import types
from collections.abc import Callable
from typing import Any, cast

import pytest
import ray.exceptions

from actors.interface.status import Event, PollAnswer, VoteStatus
from actors.run_events.base import RunEvent
from actors.run_events.run_end import RunStopping
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.run.ending.errors import RunFailedError
from orchestrator.run.monitoring import monitor
from orchestrator.run.monitoring.commit_order import COMMIT_GAP_S
from orchestrator.run.monitoring.monitor import ALL_LOST_AFTER_S, LOST_AFTER_S, RunMonitor
from tests.orchestrator.telemetry.runs import commits, participants

RECORDS = list(commits(6, participants(2, 2)))
Answer = Callable[[float, int], dict[str, Any]]
"""(seconds since the start, first step that the driver lacks) -> what `poll` returns."""


class Clock:
    """Passes only when the monitor waits."""

    def __init__(self) -> None:
        self.now = 1000.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


class FakeActor:
    """A MeshActor whose remote calls are answered by a function. It does not answer while that returns None."""

    votes: tuple[VoteStatus, ...] = ()

    def __init__(self, clock: Clock, answer: Callable[[float, int], PollAnswer | None]) -> None:
        self._clock, self._answer = clock, answer
        self.poll = types.SimpleNamespace(remote=lambda era, step, event, slot: (self._ask, step))
        self.status = types.SimpleNamespace(
            remote=lambda: (lambda step: types.SimpleNamespace(round_losses={}, votes=self.votes), 0)
        )

        self.await_news = types.SimpleNamespace(remote=self._await_news)

    def _await_news(self, era, step, event, slot):
        deadline = self._clock.now + 5

        def ask(step):
            answer = self._ask(step)
            if answer is None or answer is DIED:
                return answer
            status = types.SimpleNamespace(round_losses={}, votes=self.votes)
            return (answer, status) if answer.has_news or self._clock.now >= deadline else None

        return ask, step

    def _ask(self, step: int) -> PollAnswer | None:
        return self._answer(self._clock.now - 1000.0, step)


class FakeTelemetry:
    """Keeps what it receives."""

    stop_requested = False

    def __init__(self) -> None:
        self.steps: list[int] = []
        self.events: list[tuple[str, str]] = []

    def commit(self, record: CommitRecord) -> None:
        self.steps.append(record.step)

    def event(self, event: Event) -> None:
        self.events.append((event.kind, event.participant))

    def report(self, event: RunEvent, participant: str = "") -> None:
        self.events.append((event.kind, participant))

    def status(self, status: object) -> None:
        pass


Watch = Callable[..., tuple[str, FakeTelemetry]]


class NoSchedule:
    """Stands for faults and churn of a run that has none."""

    def inject_due(self, step: int, report: object) -> None:
        pass

    perform_due = inject_due


def answered(phase: str, records: list[CommitRecord] | None = None, failure: str = "") -> PollAnswer:
    return PollAnswer(phase, failure, tuple(records or ()))


DIED = PollAnswer("died")
"""Stands for the error of a process that died."""
MACHINE_DIED = PollAnswer("machine died")
"""Stands for the error of an answer that was lost with its machine."""
NODE_DIED = PollAnswer("node died")
"""Stands for the error of an actor that Ray cannot start again."""


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> Watch:
    """Monitor participants that answer as the given functions do; return the outcome and what was forwarded."""
    clock = Clock()

    def wait(calls: list[Any], num_returns: int = 1, timeout: float = 0.0) -> tuple[list[Any], list[Any]]:
        ready = [call for call in calls if call[0](call[1]) is not None]
        clock.now += timeout if len(ready) < len(calls) else 0.0
        return ready, [call for call in calls if call not in ready]

    def get(call: Any) -> Any:
        answer = call[0](call[1])
        if answer is DIED:
            raise ray.exceptions.RayActorError
        if answer is NODE_DIED:
            raise ray.exceptions.ActorUnschedulableError("its node is gone")
        if answer is MACHINE_DIED:
            raise ray.exceptions.ObjectLostError("", None, "")
        return answer

    monkeypatch.setattr(monitor, "time", clock)
    monkeypatch.setattr(monitor, "ray", types.SimpleNamespace(wait=wait, get=get, exceptions=ray.exceptions))

    def run(*answers: Answer, **more: Any) -> tuple[str, FakeTelemetry]:
        started = [
            types.SimpleNamespace(actor=FakeActor(clock, answer), spec=types.SimpleNamespace(name=name))
            for name, answer in zip("abc", answers, strict=False)
        ]
        telemetry = FakeTelemetry()
        arguments = cast(Any, (started, 0, telemetry, NoSchedule(), NoSchedule()))
        return RunMonitor(*arguments, **more).wait_for_end(), telemetry

    return run


def finishing(first: int = 0, last: int = 6) -> Answer:
    """Answer of a participant that has seen the commits from `first` to before `last`, and finishes after 10 s."""
    return lambda now, step: answered("finished" if now > 10 else "training", RECORDS[max(first, step) : last])


@pytest.mark.parametrize(
    ("lost", "told", "outcome"), [("", True, "finished"), ("gone", False, "finished"), ("gone", True, "stopped")]
)
def test_a_site_that_is_told_to_leave_does_not_wait_for_a_quorum_to_let_it_go(
    watch: Watch, monkeypatch: pytest.MonkeyPatch, lost: str, told: bool, outcome: str
) -> None:
    monkeypatch.setattr(FakeActor, "votes", (VoteStatus("a", "a", 1, ""), VoteStatus("b", "b", 1, lost)))
    assert watch(finishing(), is_told_to_leave=lambda: told)[0] == outcome


def test_commits_are_forwarded_once_and_in_order(watch: Watch) -> None:
    outcome, telemetry = watch(finishing(first=3), finishing())
    assert (outcome, telemetry.steps, telemetry.events) == ("finished", [0, 1, 2, 3, 4, 5], [])


def test_a_participant_whose_death_is_told_at_the_end_is_asked_again_for_what_its_new_process_knows(watch: Watch):
    def restarted(now: float, step: int) -> PollAnswer | None:
        return None if now < 11 else DIED if now < 11.25 else answered("finished", RECORDS[step:])

    outcome, telemetry = watch(finishing(last=5), restarted)
    assert (outcome, telemetry.steps) == ("finished", [0, 1, 2, 3, 4, 5])


def test_a_commit_that_no_participant_can_report_is_skipped(
    watch: Watch,
) -> None:
    skipped_at: list[float] = []

    def answer(now: float, step: int) -> PollAnswer:
        if step > 3:
            skipped_at.append(now)
        return answered("finished" if now > 10 else "training", RECORDS[step : max(2, step)] or RECORDS[max(3, step) :])

    outcome, telemetry = watch(answer)
    assert (outcome, telemetry.steps) == ("finished", [0, 1, 3, 4, 5])
    assert COMMIT_GAP_S <= skipped_at[0] < COMMIT_GAP_S + 1


@pytest.mark.parametrize("death", [DIED, MACHINE_DIED, NODE_DIED])
def test_a_silent_and_a_dead_participant_are_lost_once_and_the_run_continues(watch: Watch, death: PollAnswer) -> None:
    def training(now: float, step: int) -> PollAnswer:
        return answered("finished" if now > 3 * LOST_AFTER_S else "training", RECORDS[step:])

    outcome, telemetry = watch(training, lambda now, step: None, lambda now, step: death)
    assert (outcome, telemetry.steps) == ("finished", [0, 1, 2, 3, 4, 5])
    assert sorted(telemetry.events) == [("lost", "b"), ("lost", "c")]


def test_a_participant_that_answers_again_is_no_longer_lost(
    watch: Watch,
) -> None:
    def restarts(now: float, step: int) -> PollAnswer:
        return DIED if now < 5 else finishing()(now, step)

    outcome, telemetry = watch(restarts)
    assert (outcome, telemetry.events) == ("finished", [("lost", "a"), ("found", "a")])
    assert telemetry.steps == [0, 1, 2, 3, 4, 5]


def test_a_failure_that_a_participant_reports_fails_the_run(watch: Watch) -> None:
    with pytest.raises(RunFailedError, match=r"^stage 1 is lost$"):
        watch(finishing(), lambda now, step: answered("failed", failure="stage 1 is lost"))


def test_the_run_fails_once_all_participants_are_lost(watch: Watch) -> None:
    with pytest.raises(RunFailedError, match=f"No participant of this site has answered for {ALL_LOST_AFTER_S:.0f} s"):
        watch(lambda now, step: None, lambda now, step: DIED)


def test_a_site_whose_participants_have_left_has_not_failed(watch: Watch) -> None:
    assert watch(lambda now, step: answered("left") if now < 12 else DIED)[0] == "stopped"


def test_a_run_that_a_user_stops_ends_as_stopped(watch: Watch) -> None:
    assert watch(lambda now, step: answered("stopped"), lambda now, step: answered("left"))[0] == "stopped"


def test_the_checkpoint_that_a_run_could_not_begin_with_is_part_of_the_error(watch: Watch) -> None:
    with pytest.raises(RunFailedError, match="a file is damaged") as error:
        watch(lambda now, step: PollAnswer("failed", "a file is damaged", damaged_checkpoint=(2, 39)))
    assert error.value.damaged_checkpoint == (2, 39)


def test_a_participant_that_ends_early_does_not_cut_off_the_last_checkpoint_of_others(watch: Watch) -> None:
    def saving(now: float, step: int) -> PollAnswer:
        stopping, stopped = (1, Event.of(RunStopping("enough"), 0.0, "b")), (2, Event(0.0, "saved", "b", ""))
        return PollAnswer("training", "", (), (stopping,)) if now < 90 else PollAnswer("stopped", "", (), (stopped,))

    outcome, telemetry = watch(lambda now, step: answered("stopped"), saving)
    assert (outcome, telemetry.events[-1]) == ("stopped", ("saved", "b"))


def test_a_hosted_run_waits_for_its_participant_without_a_limit(watch: Watch) -> None:
    def silent(now: float, step: int) -> PollAnswer | None:
        return None if now < 20 * ALL_LOST_AFTER_S else finishing()(now, step)

    outcome, telemetry = watch(silent, is_patient=True, after=RECORDS[2])
    assert (outcome, telemetry.steps) == ("finished", [3, 4, 5])


def test_a_machine_that_has_slept_does_not_blame_its_participant(watch: Watch, monkeypatch: pytest.MonkeyPatch) -> None:
    sleep, night = Clock.sleep, [36_000.0]
    monkeypatch.setattr(Clock, "sleep", lambda clock, seconds: sleep(clock, night.pop() if night else seconds))
    outcome, telemetry = watch(lambda now, step: None if now < 36_005 else finishing()(now, step))
    assert (outcome, telemetry.events) == ("finished", [])


def test_a_resting_monitor_calls_rarely_and_still_gets_news_at_once(watch):
    statuses = []
    times = []
    committed_at = []

    def answer(now, step):
        times.append(now)
        return answered("finished" if step == 6 else "training", RECORDS[step:] if now > 502 else [])

    outcome, telemetry = watch(
        answer, rests=True, on_status=statuses.append, check_commit=lambda record: committed_at.append(times[-1])
    )
    assert (outcome, telemetry.steps, telemetry.events) == ("finished", list(range(6)), [])
    assert 80 < len(statuses) < 110 and max(committed_at) < 504


@pytest.mark.parametrize("end", [None, DIED])
def test_a_resting_monitor_notices_a_lost_participant(watch, end):
    with pytest.raises(RunFailedError, match="No participant"):
        watch(lambda now, step: answered("training") if now < 100 else end, rests=True)


@pytest.mark.parametrize(("voters", "observer"), [("abc", "a"), ("cx", "c"), ("x", "b")])
def test_the_status_comes_from_a_participant_that_has_the_details_of_commits(watch, monkeypatch, voters, observer):
    monkeypatch.setattr(FakeActor, "votes", tuple(VoteStatus(name, name, 1, "") for name in voters))
    answers = {"a": finishing(last=0), "b": finishing(), "c": finishing(last=0)}
    asked = []
    watch(*answers.values(), renew=asked.append)
    assert asked[-1]._answer is answers[observer]
