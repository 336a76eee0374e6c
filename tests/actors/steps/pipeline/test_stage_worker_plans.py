"""A stage and changing plans: microbatches with another route stop, and late ones are reported to the leader."""

from __future__ import annotations

import pytest

from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchLate
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.shard_jobs import JobKind, Purpose
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.parts import PLAN, STEP, clear, context, finish, follow, forward, jobs, mail, notes, way

INDEX = 4
ROUTE = way("s0a", "s1a", "s2a")
OLDER, NEWER = (9, 0, 0), (9, 0, 2)
"""A plan before the one that is followed, and one after it."""
CHANGED = way("s0a", "s1a", "s2b", plan=NEWER)
HOP = ("hop", Purpose.TRAIN, INDEX)


def worker(*, sent: bool = False) -> tuple[StepContext, StageWorker]:
    """s1a of three stages has a microbatch of the newest plan, which it has sent on or is still computing."""
    one = context("s1a", (2, 2, 2), leader="s0b")
    made = StageWorker(one)
    follow(one, made, {INDEX: ROUTE})
    made.forward("s0a", forward(INDEX, 1, ROUTE), ("in",))
    if sent:
        finish(made, jobs(one)[0])
        assert [to for to, _ in mail(one, Forward)] == ["s2a"]
        clear(one)
    return one, made


def gradient(made: StageWorker, route: PlannedRoute = ROUTE, index: int = INDEX) -> None:
    made.backward("s2a", Backward(STEP, index, 1, 0.5, route), ("gradient",))


@pytest.mark.parametrize("sent", [False, True])
def test_a_repeat_of_the_network_is_ignored(sent: bool) -> None:
    one, made = worker(sent=sent)
    clear(one)
    made.forward("s0a", forward(INDEX, 1, ROUTE), ("in",))
    assert one.ignored["a repeated activation"] == 1
    assert jobs(one) == [] and mail(one, Forward) == []


@pytest.mark.parametrize(
    ("plan", "routes", "computed"),
    [
        (PLAN, {INDEX: ROUTE}, True),
        (PLAN, {INDEX: way("s0a", "s1a", "s2b")}, False),
        (PLAN, {}, False),  # all stages have counted it
        (OLDER, {INDEX: way("s0a", "s1a", "s2a", plan=OLDER)}, True),  # the newer plan has kept its route
        (OLDER, {INDEX: ROUTE}, False),
        (NEWER, {INDEX: ROUTE}, True),  # that plan is still on its way
        (NEWER, {}, True),
    ],
)
def test_only_microbatches_on_their_newest_route_are_computed(
    plan: PlanNumber, routes: dict[int, PlannedRoute], computed: bool
) -> None:
    one = context("s1a", (2, 2, 2))
    made = StageWorker(one)
    follow(one, made, routes)
    made.forward("s0a", forward(INDEX, 1, way("s0a", "s1a", "s2a", plan=plan)), ("in",))
    assert len(jobs(one)) == computed
    assert one.ignored["a microbatch of an earlier plan"] == 1 - computed


@pytest.mark.parametrize("sent", [False, True])
def test_a_newer_route_replaces_the_one_under_way(sent: bool) -> None:
    one, made = worker(sent=sent)
    running = jobs(one)
    clear(one)
    made.forward("s0a", forward(INDEX, 1, CHANGED), ("again",))
    assert [job.payload for job in jobs(one)] == [("again",)]
    for job in running:
        finish(made, job)
    assert mail(one, Forward) == [], "the result of the earlier route goes nowhere"
    finish(made, jobs(one)[0])
    assert mail(one, Forward) == [("s2b", forward(INDEX, 2, CHANGED))]
    gradient(made)
    assert len(jobs(one)) == 1 and one.ignored["a late gradient"] == 1
    gradient(made, CHANGED)
    assert jobs(one)[-1].kind is JobKind.BACKWARD


def test_a_plan_stops_microbatches_that_have_another_route_and_keeps_the_others() -> None:
    one, made = worker(sent=True)
    made.forward("s0a", forward(5, 1, way("s0a", "s1a", "s2a", plan=NEWER)), ("in",))
    follow(one, made, {INDEX: CHANGED, 5: way("s0a", "s1a", "s2a", plan=NEWER)}, number=NEWER)
    assert not one.timeouts.is_running(HOP)
    gradient(made)
    assert [job.index for job in jobs(one)] == [5]
    finish(made, jobs(one)[0])
    assert [message.index for _, message in mail(one, Forward)] == [5]


def test_a_waiting_job_of_a_stopped_microbatch_is_not_computed() -> None:
    one, made = worker()
    for index in (5, 6):
        made.forward("s0a", forward(index, 1, CHANGED), ("in",))
    assert [job.index for job in jobs(one)] == [INDEX, 5], "6 waits"
    follow(one, made, {5: CHANGED}, number=NEWER)
    for job in jobs(one):
        finish(made, job)
    assert [job.index for job in jobs(one)] == [INDEX, 5]


def test_a_gradient_that_is_being_computed_counts_although_the_route_has_changed() -> None:
    """The shards hold it, whether or not another participant waits for it."""
    one, made = worker(sent=True)
    gradient(made)
    follow(one, made, {INDEX: CHANGED}, number=NEWER)
    finish(made, jobs(one)[-1])
    assert made.counted == {INDEX: 0.5} and mail(one, Backward) == []


def test_a_gradient_is_awaited_once_and_only_after_its_activation_was_sent() -> None:
    one, made = worker()
    gradient(made)
    assert [job.kind for job in jobs(one)] == [JobKind.FORWARD]
    finish(made, jobs(one)[0])
    assert one.timeouts.is_running(HOP)
    gradient(made, index=5)
    assert one.timeouts.is_running(HOP)
    for _ in range(2):
        gradient(made)
    assert [job.kind for job in jobs(one)] == [JobKind.FORWARD, JobKind.BACKWARD]
    assert not one.timeouts.is_running(HOP) and one.ignored["a late gradient"] == 3


def test_a_late_gradient_is_reported_to_the_leader_each_time() -> None:
    one, made = worker(sent=True)
    for _ in range(2):
        made.overdue(*HOP, "late")
    assert mail(one, MicrobatchLate) == [("s0b", MicrobatchLate(STEP, INDEX, Purpose.TRAIN, ROUTE, "s2a"))] * 2
    assert notes(one) == ["overdue"] * 2 and one.timeouts.is_running(HOP)


def test_another_step_awaits_no_gradient_of_the_last_one() -> None:
    one, made = worker(sent=True)
    made.begin_step()
    assert one.timeouts.next_deadline() is None


def test_a_result_of_an_earlier_step_does_not_count_for_this_one() -> None:
    one, made = worker()
    (running,) = jobs(one)
    made.begin_step()
    made.forward("s0a", forward(INDEX, 1, ROUTE), ("in",))
    finish(made, running, tensors=("of the step before",))
    assert mail(one, Forward) == []
    finish(made, jobs(one)[-1], tensors=("new",))
    assert mail(one, Forward) == [("s2a", forward(INDEX, 2, ROUTE))]


def test_a_stage_waits_as_long_as_all_later_stages_may_take() -> None:
    """The gradient of s1 contains one of s2: two times 12 s; that of s0 has three."""
    for me, seconds in (("s1a", 24.0), ("s0a", 36.0)):
        one = context(me, (2, 2, 2))
        made, stage = StageWorker(one), one.me.stage
        follow(one, made, {0: ROUTE})
        one.now = 100.0
        made.forward("s0b", forward(0, stage, ROUTE), ("in",))
        finish(made, jobs(one)[0])
        assert one.timeouts.expired(99.9 + seconds) == []
        assert [key for key, _ in one.timeouts.expired(100.0 + seconds)] == [("hop", "train", 0)]


def test_measured_times_are_shared_by_the_stages_and_a_silent_replica_is_suspect_after_half_of_the_timeout() -> None:
    """Six seconds for two stages: three for each, and the timeout is ten times that."""
    one, made = worker(sent=True)
    assert list(one.timeouts.overdue_peers(12.0)) == ["s2a"]
    one.now = 6.0
    gradient(made)
    assert one.timeouts.timeout("hop") == pytest.approx(30.0)
