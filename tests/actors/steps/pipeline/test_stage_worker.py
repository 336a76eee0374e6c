"""Serving a stage: what is computed, in which order, and that a microbatch is counted once."""

from __future__ import annotations

import pytest

from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone, PipelineDone
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.effects import Compute, Discard, Send
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from actors.steps.shared.step_state import StepContext
from sharding.train_config import ScheduleName
from tests.actors.steps.support.parts import STEP, clear, context, finish, follow, forward, jobs, mail, way
from tests.worlds.steps.setups import changed_setup

ROUTE = way("s0a", "s1a", "s2a")
VALIDATE = Purpose.VALIDATE


def worker(me: str = "s1a", *indices: int) -> tuple[StepContext, StageWorker]:
    """A worker in a run of three stages of two replicas, with these microbatches under way in training."""
    one = context(me, (2, 2, 2), leader="s2b")
    one.setup = changed_setup(one.setup, schedule=ScheduleName.ZERO_BUBBLE)
    made = StageWorker(one)
    follow(one, made, dict.fromkeys(range(10), ROUTE), dict.fromkeys(range(10), ROUTE))
    for index in indices:
        made.forward("s0a", forward(index, one.me.stage, ROUTE), (f"in {index}",))
    return one, made


def through(one: StepContext, made: StageWorker, index: int, loss: float = 0.5) -> None:
    """Compute a microbatch forward and backward at a middle stage."""
    finish(made, next(job for job in jobs(one) if job.index == index and job.kind is JobKind.FORWARD))
    made.backward("s2a", Backward(STEP, index, 1, loss, ROUTE), ("gradient",))
    finish(made, next(job for job in jobs(one) if job.index == index and job.kind is JobKind.BACKWARD))


def test_a_middle_stage_computes_forward_then_backward_and_counts_the_loss_it_received() -> None:
    one, made = worker("s1a", 4)
    (job,) = jobs(one)
    assert job == Job(JobKind.FORWARD, STEP, 4, Purpose.TRAIN, ("in 4",), job.number, tests_values=True)
    finish(made, job, loss=9.0)
    assert mail(one, Forward) == [("s2a", forward(4, 2, ROUTE))]
    assert made.counted == {}, "the gradient is not there yet"
    made.backward("s2a", Backward(STEP, 4, 1, 0.75, ROUTE), ("gradient",))
    job = jobs(one)[-1]
    assert job == Job(JobKind.BACKWARD, STEP, 4, Purpose.TRAIN, ("gradient",), job.number, tests_values=True)
    finish(made, job, loss=9.0, tensors=("input gradient",))
    assert made.counted == {4: 0.75}
    sent, weights = one.out[-2:]
    assert sent == Send("s0a", Backward(STEP, 4, 0, 0.75, ROUTE), ("input gradient",))
    assert isinstance(weights, Compute) and weights.job.kind is JobKind.WEIGHTS, "they need not be sent"


def test_the_last_stage_computes_loss_and_gradient_at_once() -> None:
    one, made = worker("s2a")
    made.forward("s1a", forward(4, 2, ROUTE), ("in",))
    (job,) = jobs(one)
    assert job.kind is JobKind.LOSS
    finish(made, job, loss=0.25)
    assert made.counted == {4: 0.25}
    assert mail(one, Backward) == [("s1a", Backward(STEP, 4, 1, 0.25, ROUTE))]


@pytest.mark.parametrize("gone", [False, True])
def test_the_first_stage_reports_to_the_origin_or_else_to_the_leader(gone: bool) -> None:
    one, made = worker("s0a")
    route = way("s0a", "s1a", "s2a", origin="s0b")
    follow(one, made, {4: route})
    made.forward("s0b", forward(4, 0, route), ("in",))
    finish(made, jobs(one)[0])
    made.backward("s1a", Backward(STEP, 4, 0, 0.5, route), ("gradient",))
    one.peers.reachable -= {"s0b"} if gone else set()
    finish(made, jobs(one)[-1])
    assert made.counted == {4: 0.5}
    result = (STEP, 4, Purpose.TRAIN, 0.5, route)
    told = ("s2b", MicrobatchDone(*result)) if gone else ("s0b", PipelineDone(*result))
    assert mail(one, PipelineDone, MicrobatchDone, Backward) == [told]


def test_validation_is_computed_forward_only_and_counts_nothing() -> None:
    one, made = worker("s2a")
    made.forward("s1a", forward(4, 2, ROUTE, purpose=VALIDATE), ("in",))
    (job,) = jobs(one)
    assert (job.kind, job.purpose) == (JobKind.EVALUATE, VALIDATE)
    finish(made, job, loss=0.25)
    assert made.counted == {}
    assert mail(one, PipelineDone) == [("s0a", PipelineDone(STEP, 4, VALIDATE, 0.25, ROUTE))]


def test_a_middle_stage_keeps_nothing_of_validation() -> None:
    one, made = worker()
    made.forward("s0a", forward(4, 1, ROUTE, purpose=VALIDATE), ("in",))
    finish(made, jobs(one)[0])
    assert mail(one, Forward) == [("s2a", forward(4, 2, ROUTE, purpose=VALIDATE))]
    assert one.timeouts.next_deadline() is None


def test_a_repeated_microbatch_is_computed_again_and_counted_once() -> None:
    one, made = worker("s1a", 4)
    through(one, made, 4, 0.5)
    speed = made.tokens_per_s
    clear(one)
    made.forward("s0a", forward(4, 1, ROUTE), ("in",))
    assert len(jobs(one)) == 1
    through(one, made, 4, 0.9)
    assert made.counted == {4: 0.5}
    assert mail(one, Backward) == [("s0a", Backward(STEP, 4, 0, 0.9, ROUTE))]
    assert made.tokens_per_s == speed, "nothing new was measured"


def test_a_microbatch_that_is_back_at_its_origin_is_not_under_way() -> None:
    one, made = worker("s2a")
    for _ in range(2):
        made.forward("s1a", forward(4, 2, ROUTE, purpose=VALIDATE), ("in",))
        finish(made, jobs(one)[-1])
    assert len(jobs(one)) == len(mail(one, PipelineDone)) == 2


@pytest.mark.parametrize("ending", ["step", "reset", "lost"])
def test_results_of_discarded_work_are_not_counted(ending: str) -> None:
    one, made = worker("s2a")
    for index in (4, 5, 6):
        made.forward("s1a", forward(index, 2, ROUTE), ("in",))
    running = jobs(one)
    made.counted[1] = 0.1
    clear(one)
    {"step": made.begin_step, "reset": made.reset, "lost": made.shards_lost}[ending]()
    assert made.counted == {}
    for job in running:
        finish(made, job, loss=0.5)
    assert made.counted == {}
    assert mail(one, Backward, Forward) == []
    assert jobs(one) == [], "what was queued is forgotten, too"
    assert one.timeouts.next_deadline() is None
    made.forward("s1a", forward(4, 2, ROUTE), ("in",))
    finish(made, jobs(one)[0], loss=0.75)
    assert made.counted == {4: 0.75}


def test_only_a_reset_discards_gradients_in_the_shards() -> None:
    one, made = worker("s1a", 4)
    made.begin_step()
    made.shards_lost()
    assert Discard() not in one.out
    made.reset()
    assert one.out.count(Discard()) == 1


def test_lost_shards_stop_the_timers_of_their_jobs() -> None:
    one, made = worker("s1a", 1, 2)
    assert one.timeouts.is_running(("shard", jobs(one)[0].number))
    made.shards_lost()
    assert one.timeouts.next_deadline() is None
    clear(one)
    for index in (1, 2):
        made.forward("s0a", forward(index, 1, ROUTE), ("in",))
    assert len(jobs(one)) == 2, "the new shards get work at once"


def test_the_shards_have_two_jobs_and_backward_passes_go_first() -> None:
    one, made = worker("s1a", 1, 2)
    first, second = jobs(one)
    finish(made, first)
    finish(made, second)
    clear(one)
    for index in (3, 4, 5):
        made.forward("s0a", forward(index, 1, ROUTE), ("in",))
    assert [job.index for job in jobs(one)] == [3, 4]
    made.backward("s2a", Backward(STEP, 2, 1, 0.5, ROUTE), ("gradient",))
    made.backward("s2a", Backward(STEP, 1, 1, 0.5, ROUTE), ("gradient",))
    running = jobs(one)
    clear(one)
    for job in running:
        finish(made, job)
    assert [(job.kind, job.index) for job in jobs(one)] == [(JobKind.BACKWARD, 2), (JobKind.BACKWARD, 1)]
    clear(one)
    finish(made, Job(JobKind.BACKWARD, STEP, 9, Purpose.TRAIN, (), 99))
    assert jobs(one) == [] and 9 not in made.counted, "a job that was not given"


def test_weight_gradients_wait_while_there_are_activations_unless_too_many_take_memory() -> None:
    one, made = worker("s2a")
    for index in range(8):
        made.forward("s1a", forward(index, 2, ROUTE), ("in",))
    order = []
    while running := jobs(one):
        clear(one)
        for job in running:
            order.append(f"{job.kind[0]}{job.index}")
            finish(made, job)
    # Four microbatches may be in flight, and thereby take memory.
    assert order == ["l0", "l1", "l2", "l3", "w0", "l4", "w1", "l5", "w2", "l6", "w3", "l7", "w4", "w5", "w6", "w7"]
    assert list(made.counted) == list(range(8))


def test_weight_gradients_are_complete_before_averaging() -> None:
    one, made = worker("s2a")
    for index in range(3):
        made.forward("s1a", forward(index, 2, ROUTE), ("in",))
    while running := [job for job in jobs(one) if job.kind is JobKind.LOSS]:
        clear(one)
        for job in running:
            finish(made, job)
    begun = {job.index for job in jobs(one)}
    clear(one)
    made.pause()
    assert begun | {job.index for job in jobs(one)} == {0, 1, 2}
    assert {job.kind for job in jobs(one)} == {JobKind.WEIGHTS}


def test_while_averaging_no_job_starts() -> None:
    one, made = worker("s1a")
    made.pause()
    made.forward("s0a", forward(4, 1, ROUTE), ("in",))
    assert jobs(one) == []
    made.resume()
    assert [job.index for job in jobs(one)] == [4]
    made.pause()
    made.begin_step()
    assert not made.paused


def test_a_job_has_the_timeout_of_two() -> None:
    """One runs and one waits there: 2 times 12 s."""
    one, made = worker("s1a", 4)
    (job,) = jobs(one)
    one.now = 23.9
    assert one.timeouts.expired(23.9) == []
    finish(made, job)
    assert not one.timeouts.is_running(("shard", job.number))
    assert one.timeouts.timeout("shard") == pytest.approx(119.5), "ten times half of 23.9"


@pytest.mark.parametrize(
    ("me", "stage", "computes"),
    [("s1a", 1, True), ("s1a", 2, False), ("s1a", 0, False), ("s2a", 2, True)],
)
def test_a_worker_computes_only_for_its_stage_and_needs_no_corpus(me: str, stage: int, computes: bool) -> None:
    one, made = worker(me)
    one.held.data_ok = False
    made.forward("s0a", forward(4, stage, ROUTE), ("in",))
    assert len(jobs(one)) == computes
    assert one.ignored.total() == 1 - computes


@pytest.mark.parametrize(
    ("schedule", "first"),
    [
        (ScheduleName.ONE_F_ONE_B, JobKind.BACKWARD),
        (ScheduleName.ZERO_BUBBLE, JobKind.BACKWARD),
        (ScheduleName.GPIPE, JobKind.FORWARD),
    ],
)
def test_the_schedule_decides_between_a_forward_and_a_backward_pass(schedule: ScheduleName, first: JobKind) -> None:
    one = context("s1a", (2, 2, 2))
    one.setup = changed_setup(one.setup, schedule=schedule)
    queue = ShardQueue(one)
    queue.pause()
    for index, kind in enumerate((JobKind.FORWARD, JobKind.BACKWARD, JobKind.FORWARD, JobKind.BACKWARD)):
        queue.add(kind, index, Purpose.TRAIN, ())
    queue.paused = False
    queue.start()
    assert [job.kind for job in jobs(one)] == [first, first]
