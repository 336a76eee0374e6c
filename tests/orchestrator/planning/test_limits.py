"""What limits a planned step, and by how much. Forward passes take a third of a microbatch's time."""

from __future__ import annotations

import pytest

from actors.steps.pipeline.schedules import schedule_of
from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.limits import LimitKind, SpeedLimit, speed_limit
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, StageReplica
from orchestrator.planning.steps.planned_step import PlannedStep
from sharding.train_config import TrainConfig


def limit(
    *replicas: StageReplica,
    microbatches: int = 4,
    forward_bytes: float = 0.0,
    gradients: tuple[float, ...] = (),
    in_flight: int = 0,
) -> SpeedLimit:
    """Replica n is participant 10 + n."""
    stages = replicas[-1].stage + 1
    boundaries = [BoundaryBytes(forward_bytes, 0)] * (stages - 1)
    schedule = schedule_of(TrainConfig(max_in_flight=in_flight))
    step = PlannedStep(replicas, microbatches, boundaries, gradients or [0.0] * stages, schedule)
    members = tuple(range(10, 10 + len(replicas)))
    return speed_limit(PlannedLayout(None, members, step, step.forecast(), 1))  # type: ignore[arg-type]


def test_the_slowest_device_computes_for_24_of_27_seconds() -> None:
    assert limit(StageReplica(0, 3.0), StageReplica(1, 6.0)) == SpeedLimit(LimitKind.COMPUTE, 24 / 27, 1, 11)


def test_a_line_that_needs_ten_seconds_for_each_activation_is_used_for_40_of_46_seconds() -> None:
    up = limit(StageReplica(0, 3.0, HomeConnection(up=10.0)), StageReplica(1, 3.0), forward_bytes=100)
    down = limit(StageReplica(0, 3.0), StageReplica(1, 3.0, HomeConnection(down=10.0)), forward_bytes=100)
    assert up == SpeedLimit(LimitKind.LINK, 40 / 46, 0, 10, uplink=True)
    assert down == SpeedLimit(LimitKind.LINK, 40 / 46, 1, 11, uplink=False)


@pytest.mark.parametrize(("delay_s", "kind"), [(0.0, "filling"), (0.68, "filling"), (0.7, "latency")])
def test_waiting_is_latency_if_messages_cause_more_than_half_of_it(delay_s: float, kind: str) -> None:
    """A device waits 9 s for the three others, for 6 delays of the microbatch and for 7 of the votes."""
    found = limit(*(StageReplica(stage, 3.0, HomeConnection(delay_s=delay_s)) for stage in range(4)), microbatches=1)
    assert (found.kind, found.stage, found.participant) == (kind, None, None)
    assert found.share == pytest.approx((9 + 13 * delay_s) / (12 + 13 * delay_s))


@pytest.mark.parametrize(("delay_s", "kind"), [(1.1, "filling"), (1.12, "latency")])
def test_with_one_microbatch_in_flight_the_delays_of_all_count(delay_s: float, kind: str) -> None:
    """A device waits 30 s for the other one, for 20 delays of the microbatches and for 7 of the votes."""
    replicas = [StageReplica(stage, 3.0, HomeConnection(delay_s=delay_s)) for stage in range(2)]
    assert limit(*replicas, microbatches=10, in_flight=1).kind == kind


def test_the_stage_with_the_largest_gradient_averages_for_50_of_56_seconds() -> None:
    replicas = [StageReplica(stage, 3.0, HomeConnection(up=1.0)) for stage in (0, 0, 1, 1)]
    assert limit(*replicas, microbatches=2, gradients=(10.0, 50.0)) == SpeedLimit(LimitKind.AVERAGING, 50 / 56, 1)
