"""Which layouts and settings a plan compares."""

from __future__ import annotations

import pytest

from orchestrator.planning import run_plan
from orchestrator.planning.layouts import candidates, search
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.layouts.search import find_layouts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import RunPlan, plan_run, setting_changes
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.text.sentences import reason
from tests.orchestrator.planning.test_costs import LAYOUT, TWO, config


def alike(count: int, flops: float = 1e5, **connection: float) -> list[PlannedParticipant]:
    return [PlannedParticipant(str(number), flops, connection=HomeConnection(**connection)) for number in range(count)]


def plan(participants: list[PlannedParticipant] | None, *settings: str, fastest: bool = False) -> RunPlan:
    return plan_run(config(*settings), participants, 0, lambda count: 1e5, fastest=fastest)


def test_the_layout_of_the_config_is_compared_with_the_best_places_for_the_participants() -> None:
    found = plan([*alike(1), *alike(2, flops=1e6)]).configured
    assert found is not None and sorted(found.members) == [1, 2]
    assert (found.layout.layers, found.layout.microbatch_size, found.layout.num_microbatches) == ((1, 1), 2, 6)


def test_a_config_that_needs_more_participants_or_more_memory_is_not_compared() -> None:
    assert plan(alike(3), "layout.replicas=2").configured is None
    assert plan(alike(4), "layout.replicas=2").configured is not None
    small = [*alike(2), *[PlannedParticipant("small", 1e5, memory=1.0)] * 2]
    assert plan(small, "layout.replicas=2").configured is None


def test_the_best_layout_has_a_timeline_and_is_no_slower_than_that_of_the_config() -> None:
    found = plan(None, "model.num_layers=4", "layout.stages=4")
    assert found.configured is not None and len(found.participants) == 4
    seconds = [one.forecast.seconds for one in found.layouts]
    assert seconds == sorted(seconds) and seconds[0] <= found.configured.forecast.seconds
    assert sorted(one.layout.stages for one in found.layouts) == [2, 3, 4]
    assert [bool(one.forecast.pipeline.passes) for one in found.layouts] == [True, False, False]


def test_more_stages_are_not_chosen_for_speed_that_a_plan_cannot_tell(monkeypatch: pytest.MonkeyPatch) -> None:
    def found(*, fastest: bool = True) -> RunPlan:
        return plan(alike(3, 1e4), "model.num_layers=12", fastest=fastest)

    three, two = found().layouts
    gain = two.forecast.seconds / three.forecast.seconds - 1
    for tolerance, stages, words in ((0.99 * gain, [3, 2], "longer"), (1.01 * gain, [2, 3], "less time")):
        monkeypatch.setattr(run_plan, "TOLERANCE", tolerance)
        assert [one.layout.stages for one in found().layouts] == stages
        assert f"% {words}" in reason(found())
        assert found(fastest=False).best.layout.stages == 3


def test_a_config_that_is_as_fast_as_the_best_layout_takes_its_place() -> None:
    best = plan(alike(2)).best.layout
    sizes = (f"train.microbatch_size={best.microbatch_size}", f"train.num_microbatches={best.num_microbatches}")
    found = plan(None, *sizes)
    assert found.configured is not None and [one.layout for one in found.layouts] == [found.configured.layout]


@pytest.mark.parametrize(("up", "replicas"), [(1e9, 4), (1000.0, 1)])
def test_all_participants_become_replicas_unless_averaging_costs_more_than_they_gain(up: float, replicas: int) -> None:
    (found,) = find_layouts(config("codec.name=quantized"), alike(8, flops=1e5, up=up))
    assert len(found.members) == 2 * replicas


@pytest.mark.parametrize(("flops", "microbatches"), [(1e4, 12), (1e12, 1)])
def test_slow_devices_get_small_microbatches_and_fast_ones_a_large_one(flops: float, microbatches: int) -> None:
    """Small ones fill the pipeline sooner, but each one takes 1.5 ms to start."""
    (found,) = find_layouts(config(), alike(2, flops))
    assert (found.layout.num_microbatches, found.layout.microbatch_size) == (microbatches, 12 // microbatches)


def test_a_step_has_no_more_microbatches_than_participants_can_handle() -> None:
    (found,) = find_layouts(config("train.num_microbatches=4099", "train.microbatch_size=1"), alike(2, 1e4))
    assert found.layout.num_microbatches == 1, "4,099 is a prime number"


def test_only_the_most_promising_layouts_are_simulated(monkeypatch: pytest.MonkeyPatch) -> None:
    run, participants = config("model.num_layers=4"), alike(4, 1e4)
    every = [one.layout for one in find_layouts(run, participants)]
    passes = [2 * one.stages * one.num_microbatches for one in every]
    for allowed, simulated in ((0, 1), (sum(passes) - 1, 2), (sum(passes), 3)):
        monkeypatch.setattr(search, "MAX_SIMULATED_PASSES", allowed)
        found = [one.layout for one in find_layouts(run, participants)]
        assert len(found) == simulated and found[0] == every[0]


@pytest.mark.parametrize(
    ("first", "last", "numbers"),
    [(1, 20, [1, 2, 3, 4, 6, 9, 13, 19, 20]), (2, 4, [2, 3, 4]), (3, 3, [3]), (3, 2, [])],
)
def test_of_large_numbers_of_replicas_only_some_are_tried(first: int, last: int, numbers: list[int]) -> None:
    assert candidates.spread(first, last, 1.5) == numbers


@pytest.mark.parametrize(
    ("settings", "codecs"),
    [
        ([], ["quantized", "transform"]),
        (["codec.name=quantized"], ["dense", "transform"]),
        (["codec.overrides=[{who: boundary-0, name: quantized}]"], ["quantized", "transform"]),
    ],
)
def test_the_other_codecs_and_a_step_four_times_as_large_are_compared(settings: list[str], codecs: list[str]) -> None:
    found = [change.settings for change in setting_changes(config(*settings), TWO, LAYOUT)]
    assert found == [*(f"codec.name={name}" for name in codecs), "train.num_microbatches=24"]


def test_a_single_stage_has_no_codec_and_a_larger_step_hides_its_averaging() -> None:
    run, participants = config("layout.max_model_share=1"), alike(2, up=1e4)
    (change,) = setting_changes(run, participants, RunLayout((2,), ((0, 1),), 2, 6))
    costs = LayoutForecasts(run, participants).step(RunLayout((2,), ((0, 1),), 2, 6))
    computing_s, averaging_s = 3 * costs.replicas[0].microbatch_s, costs.gradient_bytes[0] / 1e4
    once_s = averaging_s + costs.update_s
    assert change.speed == pytest.approx((computing_s + once_s) / (computing_s + once_s / 4))
