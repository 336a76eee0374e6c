"""Small pipelines, whose times are calculated by hand."""

from __future__ import annotations

import pytest

from actors.steps.pipeline.schedules import GPIPE, ONE_F_ONE_B, ZERO_BUBBLE, PipelineSchedule, schedule_of
from actors.steps.shared.shard_jobs import JobKind
from benchmarks.plan.published import SCHEDULE as PIPEDREAM
from orchestrator.planning.steps.connections import HomeConnection, SharedDownlink, SharedUplink, TransferredMessage
from orchestrator.planning.steps.pipeline_simulation import (
    BoundaryBytes,
    PipelineSimulation,
    PipelineTimes,
    PipelineWork,
    StageReplica,
)
from sharding.train_config import ScheduleName, TrainConfig


def run(
    schedule: PipelineSchedule,
    *,
    stages: int = 2,
    microbatches: int = 3,
    connection: HomeConnection | None = None,
    sizes: tuple[float, float] = (0.0, 0.0),
) -> PipelineTimes:
    """Simulate stages with one replica each, whose forward passes take 1 s and backward passes 2 s."""
    replicas = [StageReplica(stage, 3.0, connection or HomeConnection()) for stage in range(stages)]
    boundaries = [BoundaryBytes(*sizes)] * (stages - 1)
    work = PipelineWork(replicas, [range(stages)] * microbatches, boundaries, schedule)
    return PipelineSimulation(work, record=True).run()


def order(times: PipelineTimes, replica: int) -> list[tuple[str, int, float]]:
    """Kind, microbatch and begin of each pass at a replica."""
    letters = {JobKind.FORWARD: "F", JobKind.BACKWARD: "B", JobKind.LOSS: "L", JobKind.WEIGHTS: "W"}
    return [(letters[one.kind], one.microbatch, one.begin) for one in sorted(times.passes) if one.replica == replica]


def test_gpipe_computes_forward_passes_first() -> None:
    times = run(GPIPE, microbatches=5)
    assert order(times, 0)[:7] == [*[("F", index, index) for index in range(5)], ("B", 0, 5), ("B", 1, 7)]
    assert times.seconds == 18


def test_pipedream_alternates_and_stashes_no_more_microbatches_than_stages_follow() -> None:
    times = run(PIPEDREAM)
    assert order(times, 1) == [("F", 0, 1), ("B", 0, 2), ("F", 1, 4), ("B", 1, 5), ("F", 2, 7), ("B", 2, 8)]
    assert order(times, 0) == [("F", 0, 0), ("F", 1, 1), ("B", 0, 4), ("F", 2, 6), ("B", 1, 7), ("B", 2, 10)]
    assert times.seconds == 12


def test_1f1b_computes_the_loss_in_one_pass_and_backward_passes_first() -> None:
    times = run(ONE_F_ONE_B, microbatches=5)
    assert order(times, 1) == [("L", index, 1 + 3 * index) for index in range(5)]
    # Four in flight. Microbatch 4 starts when microbatch 0 is done, at 6, and goes before the next gradient, from 7.
    assert order(times, 0)[:7] == [
        *[("F", index, index) for index in range(4)],
        ("B", 0, 4),
        ("F", 4, 6),
        ("B", 1, 7),
    ]
    assert times.seconds == 18


def test_zero_bubble_sends_gradients_before_it_computes_those_of_weights_which_fill_waiting_time() -> None:
    times = run(ZERO_BUBBLE)
    # The last stage computes 2 s for each loss, and all of its weight gradients when no activation waits.
    assert order(times, 1) == [("L", 0, 1), ("L", 1, 3), ("L", 2, 5), ("W", 0, 7), ("W", 1, 8), ("W", 2, 9)]
    assert order(times, 0)[3:] == [("B", 0, 3), ("W", 0, 4), ("B", 1, 5), ("W", 1, 6), ("B", 2, 7), ("W", 2, 8)]
    assert times.seconds == 10, "1F1B takes 12"


def test_zero_bubble_keeps_no_more_microbatches_in_memory_than_may_be_in_flight() -> None:
    times = run(schedule_of(TrainConfig(schedule=ScheduleName.ZERO_BUBBLE, max_in_flight=2)), microbatches=4)
    kept = most = 0
    for kind, _, _ in order(times, 1):
        kept += (kind == "L") - (kind == "W")
        most = max(most, kept)
    assert most == 2


def test_messages_take_the_time_of_the_uplink_and_the_delay() -> None:
    # Activations take 1 s and gradients 2 s to send, and 0.5 s to arrive. Stage 1 begins at 2.5, 5.5 and 8.5, and takes
    # 3 s; stage 0 gets gradients at 8, 11 and 14.
    times = run(ONE_F_ONE_B, connection=HomeConnection(up=10.0, delay_s=0.5), sizes=(10.0, 20.0))
    assert order(times, 1) == [("L", 0, 2.5), ("L", 1, 5.5), ("L", 2, 8.5)]
    assert order(times, 0)[3:] == [("B", 0, 8), ("B", 1, 11), ("B", 2, 14)]
    assert times.seconds == 16
    assert (times.sent, times.received) == ([30.0, 60.0], [60.0, 30.0])
    assert times.computed_s == [9, 9]


def test_few_microbatches_in_flight_leave_devices_idle() -> None:
    # One at a time: forward 1 s, delay 1 s, loss 3 s, delay 1 s, backward 2 s.
    schedule = schedule_of(TrainConfig(schedule=ScheduleName.ONE_F_ONE_B, max_in_flight=1))
    assert run(schedule, connection=HomeConnection(delay_s=1.0)).seconds == 3 * 8


def test_links_share_an_uplink_and_messages_of_one_link_follow_each_other() -> None:
    uplink = SharedUplink[str](10.0)
    uplink.put(0.0, TransferredMessage(1, 100.0, "a"))
    uplink.put(5.0, TransferredMessage(2, 100.0, "b"))
    uplink.put(5.0, TransferredMessage(1, 25.0, "c"))
    ends = []
    while (end := uplink.next_end()) < float("inf"):
        ends.append((uplink.take(end).content, end))
    # From 5 s on, a (50 bytes left) and b have 5 bytes/s each. Then c follows a, until 20 s; b has 25 left then.
    assert ends == [("a", 15.0), ("c", 20.0), ("b", 22.5)]


def test_a_downlink_receives_while_the_sender_sends_and_one_message_after_the_other() -> None:
    downlink = SharedDownlink(HomeConnection(down=10.0))
    assert downlink.arrival(100.0, first=0.0, last=20.0) == 20.0  # the sender is slower
    assert downlink.arrival(100.0, first=15.0, last=16.0) == 30.0  # it waits for the first one
    assert SharedDownlink(HomeConnection(down=10.0, message_s=0.5)).arrival(10.0, 1.0, 1.0) == 2.5


@pytest.mark.parametrize("schedule", [GPIPE, ONE_F_ONE_B, ZERO_BUBBLE, PIPEDREAM], ids=lambda schedule: schedule.name)
def test_with_one_stage_all_microbatches_are_computed_without_a_break(schedule: PipelineSchedule) -> None:
    assert run(schedule, stages=1).seconds == 9
