"""Messages about work: of this step they go to the part that they are for, of a later one they wait."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.consensus.messages import Decided
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.consensus.timeline import step_id
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone, PipelineDone
from actors.steps.shared.effects import ExportGradient
from actors.steps.shared.events import Computed, GradientExported, StateRestored
from actors.steps.shared.shard_jobs import JobKind, Purpose
from tests.actors.steps.member.ordered import average
from tests.actors.steps.support.parts import STEP, forward, vector
from tests.actors.steps.support.whole import Whole

TRAIN = Purpose.TRAIN


def member() -> Whole:
    """s0a, which has followed a plan of the leader, s1b."""
    one = Whole()
    one.plan({4: by_plan(one)})
    return one


def by_plan(one: Whole) -> PlannedRoute:
    """The route of microbatch 4."""
    return one.way("s0a", "s1a", origin="s0b")


def activation(one: Whole, **fields: object) -> Forward:
    """Microbatch 4 for its own stage, by the followed plan."""
    return forward(4, one.context.me.stage, by_plan(one), **fields)


@pytest.mark.parametrize("there", [STEP - 1, 0, -1])
def test_work_of_an_earlier_step_is_ignored(there: int) -> None:
    one = member()
    one.hear("s0b", activation(one, step_id=there), "in")
    assert one.jobs() == [] and one.context.ignored["forward of an earlier step"] == 1


def test_work_of_an_abandoned_timeline_is_ignored() -> None:
    one = Whole(decided={"rollbacks": ((9, 2),)})
    one.plan({4: by_plan(one)})
    one.hear("s0b", activation(one, step_id=step_id(0, 9)), "in")
    assert one.jobs() == []
    one.hear("s0b", activation(one, step_id=step_id(1, STEP)), "in")
    assert len(one.jobs()) == 1


def test_work_of_the_next_step_is_handled_when_that_begins() -> None:
    one = member()
    one.hear("s0b", activation(one, step_id=STEP + 1), "in")
    assert one.jobs() == []
    following = replace(one.newest, slot=one.newest.slot + 1, step=STEP + 1)
    one.hear("s1b", Decided(following))
    assert one.jobs() == [], "the parameters are not here"
    one.context.held.restoring = True
    one.tell(StateRestored(STEP + 1, "hash"))
    assert [(job.index, job.step, job.payload) for job in one.jobs()] == [(4, STEP + 1, ("in",))]


def test_activations_wait_for_the_parameters_and_other_messages_do_not() -> None:
    one = Whole(ready=False)
    route = one.way("s0a", "s1a", origin="s0a")
    one.plan({1: route, 4: by_plan(one)})
    assert one.jobs() == []
    one.hear("s0b", activation(one), "in")
    one.hear("s0a", PipelineDone(STEP, 1, TRAIN, 0.5, route))
    assert one.jobs() == [] and one.mail(MicrobatchDone) == [("s1b", MicrobatchDone(STEP, 1, TRAIN, 0.5, route))]
    one.context.held.restoring = True
    one.tell(StateRestored(STEP, "hash"))
    assert [job.index for job in one.jobs()] == [1, 4], "its own came first"


def test_work_of_a_peer_without_a_vote_is_ignored() -> None:
    one = member()
    one.hear("stranger", activation(one), "in")
    assert one.jobs() == [] and one.context.ignored.total() == 1


def test_after_the_end_of_the_run_no_work_is_done() -> None:
    one = member()
    message = activation(one)
    one.hear("s1b", Decided(replace(one.newest, slot=one.newest.slot + 1, finished=True)))
    assert one.core.finished
    one.clear()
    one.hear("s0b", message, "in")
    assert one.jobs() == [] and one.mail(Forward) == []


def test_a_microbatch_goes_through_a_first_stage_forward_and_backward() -> None:
    one = member()
    one.hear("s0b", activation(one), "in")
    (job,) = one.jobs()
    one.tell(Computed(job, ("out",), 0.0, 1.0))
    ((to, message),) = one.mail(Forward)
    assert (to, message.stage) == ("s1a", 1)
    one.hear("s1a", Backward(STEP, 4, 0, 0.5, by_plan(one)), "gradient")
    job = one.jobs()[-1]
    assert job.kind is JobKind.BACKWARD and job.payload == ("gradient",)
    one.tell(Computed(job, (), 0.0, 1.0))
    assert one.mail(PipelineDone) == [("s0b", PipelineDone(STEP, 4, TRAIN, 0.5, by_plan(one)))]


def test_the_last_slice_of_a_round_makes_the_report() -> None:
    one = member()
    slot = one.context.paxos.slot
    groups = {0: ("s0a", "s0b"), 1: ("s1a",)}
    one.hear("s1b", average(number=2, slot=slot, groups=groups))
    (export,) = one.wanted(ExportGradient)
    one.tell(GradientExported(STEP, export.number, vector(1, 2), frozenset()))
    one.hear("s0b", GradientSlice(STEP, slot, 0, 2, AllReducePhase.SCATTER, 0), vector(10))
    assert one.mail(ReadyToCommit) == []
    one.hear("s0b", GradientSlice(STEP, slot, 0, 2, AllReducePhase.GATHER, 1), vector(20))
    assert [(to, report.sum_of_squares) for to, report in one.mail(ReadyToCommit)] == [("s1b", 121.0 + 400.0)]
