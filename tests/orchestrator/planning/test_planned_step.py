"""Averaging, votes and routes of a planned step, and step times that others have published."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from actors.steps.pipeline.schedules import ONE_F_ONE_B, schedule_of
from benchmarks.plan.published import DENSE, SUBSPACE
from orchestrator.planning.steps import planned_step
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, StageReplica
from orchestrator.planning.steps.planned_step import PlannedStep, agreement_s, allreduce_s, choose_routes, leader_bytes
from sharding.train_config import TrainConfig


def test_the_slowest_connection_decides_how_long_replicas_average() -> None:
    fast, slow = HomeConnection(up=100.0, down=100.0), HomeConnection(up=100.0, down=50.0, delay_s=0.5)
    assert allreduce_s([fast], 1000.0) == 0.0
    assert allreduce_s([fast, fast], 1000.0) == 10.0  # each sends its half, then the sum of the other half
    assert allreduce_s([fast, slow], 1000.0) == 21.0
    assert allreduce_s([fast] * 4, 1000.0) == 15.0


def test_orders_and_votes_cross_the_network_seven_times() -> None:
    assert agreement_s([0.5]) == 0.0
    assert agreement_s([0.25] * 4) == 7 * 0.25
    assert agreement_s([0.0, 0.0, 0.0, 1.0]) == 5 * 0.25 + 1.0


def test_microbatches_go_to_replicas_in_proportion_to_their_speed() -> None:
    routes = choose_routes([[0, 1], [2], [3, 4]], [1.0, 3.0, 1.0, 1.0, 1.0], 40)
    assert {route[1] for route in routes} == {2}
    assert Counter(route[0] for route in routes)[1] in (29, 30, 31)
    assert Counter(route[2] for route in routes) == {3: 20, 4: 20}
    assert len({(route[0], route[2]) for route in routes}) == 4, "replicas always exchange with the same ones"


def test_a_step_is_its_microbatches_the_slowest_average_and_the_votes() -> None:
    home = HomeConnection(up=100.0, down=100.0, delay_s=0.25)
    replicas = [StageReplica(stage, 3.0, home) for stage in (0, 0, 1)]
    forecast = PlannedStep(replicas, 2, [BoundaryBytes(0, 0)], [400.0, 800.0], ONE_F_ONE_B, update_s=0.5).forecast()
    # One microbatch at each replica of stage 0: forward 1, loss 3 and 3 after each other, backward 2, two delays.
    assert forecast.pipeline.seconds == 9.5
    assert forecast.averaging_by_stage == (4.5, 0.0)
    assert forecast.seconds == 9.5 + 4.5 + 7 * 0.25 + 0.5


@pytest.mark.parametrize("slow", [HomeConnection(up=100 / 3), HomeConnection(down=100 / 3)], ids=["up", "down"])
def test_a_replica_whose_line_takes_three_times_as_long_as_its_device_gets_a_quarter(slow: HomeConnection) -> None:
    replicas = [StageReplica(0, 0.1), StageReplica(1, 1.0, slow), StageReplica(1, 1.0)]
    times = PlannedStep(replicas, 40, [BoundaryBytes(100, 100)], [0.0] * 2, ONE_F_ONE_B).forecast().pipeline
    assert times.computed_s[1:] == pytest.approx([10.0, 30.0], abs=1)


def test_the_leader_of_a_thousand_sends_a_few_megabytes_through_two_forwarders() -> None:
    assert 1e6 < leader_bytes(1000, 400e3) < 4e6
    assert agreement_s([0.05] * 1000) == pytest.approx(agreement_s([0.05] * 64) + 4 * 2 * 0.05)


def test_the_leader_uploads_a_decision_twice_to_each_other_member() -> None:
    replicas = [StageReplica(0, 3.0, HomeConnection(up=100.0))] * 4
    assert PlannedStep(replicas, 4, [], [0.0], ONE_F_ONE_B, decision_bytes=50.0).forecast().agreement_s == 3.0


def test_published_step_times_of_another_system_are_predicted_from_each_other() -> None:
    assert DENSE.predict(SUBSPACE.stage_seconds()) == pytest.approx(DENSE.seconds, rel=0.01)
    assert SUBSPACE.predict(DENSE.stage_seconds()) == pytest.approx(SUBSPACE.seconds, rel=0.01)


def test_of_a_large_step_only_some_replicas_are_simulated(monkeypatch: pytest.MonkeyPatch) -> None:
    home = HomeConnection(up=200.0, delay_s=0.1)
    replicas = [StageReplica(stage, 2.0 + number % 2, home) for number in range(16) for stage in range(3)]
    step = PlannedStep(replicas, 320, [BoundaryBytes(100, 100)] * 2, [0.0] * 3, ONE_F_ONE_B)
    whole = step.forecast(record=True).pipeline
    monkeypatch.setattr(planned_step, "MAX_VISITS", 240)
    some = step.forecast(record=True).pipeline
    assert len(some.passes) < len(whole.passes) / 3
    assert {one.replica for one in some.passes} < {one.replica for one in whole.passes}
    assert some.seconds == pytest.approx(whole.seconds, rel=0.1)
    assert some.computed_s == pytest.approx(whole.computed_s, rel=0.2)


@pytest.mark.parametrize("sizes", [(24, 24, 24, 24), (13, 25, 25, 17), (21, 21, 21, 21)])
@pytest.mark.slow
def test_some_replicas_with_busy_uplinks_take_as_long_as_all(sizes, monkeypatch: pytest.MonkeyPatch) -> None:
    home = HomeConnection(up=250.0, down=2500.0, delay_s=0.03)
    replicas = [StageReplica(stage, 0.2, home) for stage, size in enumerate(sizes) for _ in range(size)]
    step = PlannedStep(replicas, 1000, [BoundaryBytes(65, 35)] * 3, [0.0] * 4, ONE_F_ONE_B)
    whole = step.forecast()
    monkeypatch.setattr(planned_step, "MAX_VISITS", 1000)
    some = step.forecast()
    assert some.seconds == pytest.approx(whole.seconds, rel=0.05)
    assert some.pipeline.sent == pytest.approx(whole.pipeline.sent, rel=0.05)


def test_times_of_a_step_are_in_the_order_of_its_replicas() -> None:
    replicas = [StageReplica(0, 4.0), StageReplica(0, 1.0), StageReplica(1, 1.0)]
    times = PlannedStep(replicas, 10, [BoundaryBytes(100, 100)], [0.0] * 2, ONE_F_ONE_B).forecast().pipeline
    assert times.computed_s == pytest.approx([8.0, 8.0, 10.0])
    assert times.sent == [200, 800, 1000]


def test_in_a_sampled_step_no_home_carries_the_load_of_a_fast_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    home = HomeConnection(up=100.0)
    replicas = [StageReplica(stage, 0.1, home if place else HomeConnection()) for stage in (0, 1) for place in range(8)]
    replicas = [one if one.connection is home else replace(one, microbatch_s=0.09) for one in replicas]
    step = PlannedStep(replicas, 400, [BoundaryBytes(100, 100)], [0.0, 0.0], schedule_of(TrainConfig(max_in_flight=32)))
    whole = step.forecast().pipeline
    monkeypatch.setattr(planned_step, "MAX_VISITS", 200)
    sampled = step.forecast().pipeline
    assert sampled.sent == pytest.approx(whole.sent, rel=0.1)
    assert sampled.computed_s == pytest.approx(whole.computed_s, rel=0.1)
    assert sampled.sent[1] / home.up < sampled.seconds
