"""The arithmetic of `scripts/bench nodes`, on runs whose costs are known."""

from __future__ import annotations

import json
from itertools import pairwise
from types import SimpleNamespace

import pytest

from benchmarks.__main__ import main
from benchmarks.nodes import runs
from benchmarks.nodes.event_costs import event_costs
from benchmarks.nodes.figures import figures_of
from benchmarks.nodes.timeline import Event, EventKind, Step, Timeline
from benchmarks.nodes.workload import CHURN_S, draw_churn, ideal_step_s


def stretch(first_at, numbers, workers):
    """Return steps at the benchmark's pace: 1 s with three workers, and 1.5 s with two."""
    return [Step(first_at + index * 3 / workers, number, workers, 2.0) for index, number in enumerate(numbers)]


def without_restarts():
    """A loss at 5 s costs 0.5 s, and the join that is launched at 11 s costs 0.25 s."""
    steps = stretch(0, range(6), 3) + stretch(6.5, range(6, 12), 2) + stretch(15.25, range(12, 17), 3)
    events = [Event(5, EventKind.KILL), Event(11, EventKind.LAUNCH), Event(12, EventKind.JOIN)]
    return Timeline(steps, events, seconds=20)


def with_restarts():
    """After the loss at 5 s it repeats steps 2 to 5, and after the join steps 10 and 11."""
    steps = stretch(0, range(6), 3) + stretch(20, range(2, 12), 2) + stretch(42.5, range(10, 16), 3)
    events = [Event(5, EventKind.KILL), Event(31, EventKind.LAUNCH), Event(32, EventKind.JOIN)]
    return Timeline(steps, events, seconds=50)


def test_a_loss_costs_the_time_until_a_new_step_less_a_normal_one():
    assert without_restarts().loss_cost_s(5) == 0.5
    assert with_restarts().loss_cost_s(5) == 20
    assert with_restarts().restart_cost_s(5) == 14


def test_a_step_that_was_nearly_done_does_not_hide_the_pause_after_it():
    run = Timeline(stretch(0, range(7), 3) + stretch(16, range(7, 9), 2), [Event(5, EventKind.FREEZE)])
    assert run.loss_cost_s(5) == 9


def test_a_join_costs_its_pause_and_its_repeated_steps():
    assert without_restarts().join_cost_s(11) == 0.25
    assert with_restarts().join_cost_s(31) == 8 + 2
    assert with_restarts().join_delay_s(32) == 10.5


def test_goodput_counts_each_step_once_against_the_nodes_that_were_there():
    assert without_restarts().goodput() == pytest.approx(16 / ((3 * 20 - 7) / 3))
    assert with_restarts().goodput() == pytest.approx(15 / ((3 * 50 - 27) / 3))


def test_repeated_and_missing_steps_are_lost():
    assert without_restarts().steps_lost() == 0
    assert with_restarts().steps_lost() == 6
    assert Timeline(stretch(0, [1, 2, 4], 3)).steps_lost() == 2


def test_a_negative_cost_is_reported_as_it_is():
    early = Timeline(stretch(0, range(6), 3) + stretch(5.5, range(6, 9), 2), [Event(5, EventKind.KILL)])
    figures = figures_of({"tessera_kill": early, "ray_train_kill": with_restarts()})
    assert figures["node_loss_over_ray_train"] == -0.5 / 20


def test_churn_has_eight_events_that_a_seed_repeats():
    events = draw_churn(3)
    assert events == draw_churn(3) != draw_churn(4)
    assert [event.victim is None for event in events] == [False, True] * 4
    assert all(before < after for before, after in pairwise([0, *(event.second for event in events), CHURN_S]))


def test_stored_parts_are_merged_unless_their_conditions_differ(tmp_path):
    reference = Timeline([Step(0, number, 1, 2.5 if number == 9 else 2.0) for number in range(20)])
    parts = {"reference": reference}
    for scenario in ("kill", "churn"):
        parts |= {f"tessera_{scenario}": without_restarts(), f"ray_train_{scenario}": with_restarts()}
    for name, part in parts.items():
        part.conditions = {"seed": 0, "default_health_checks": False}
        part.save(tmp_path / f"{name}.json")
    command = ["nodes", "--stored", "--folder", str(tmp_path), "--json", str(tmp_path / "figures")]

    main(command)
    figures = json.loads((tmp_path / "figures").read_text())["figures"]
    assert figures["node_loss_over_ray_train"] == figures["node_join_over_ray_train"] == 0.025
    assert figures["churn_loss_over_ray_train"] == pytest.approx((5 / 53) / (26 / 41))
    assert figures["loss_error"] == 0.2
    assert "node_loss_over_torchft" not in figures
    with pytest.raises(SystemExit, match="another --folder"):
        main([*command, "--seed", "1"])


def paced(first_at, numbers, step_s, workers, stages=1):
    return [Step(first_at + index * step_s, number, workers, 2.0, stages) for index, number in enumerate(numbers)]


def test_a_lost_majority_is_one_loss_and_ends_with_a_step_of_the_survivors():
    def losing(resumed_at, first_number):
        steps = paced(0, range(6), 0.75, 5) + stretch(resumed_at, range(first_number, 8), 2)
        return Timeline(steps, [Event(3.5, EventKind.KILL)] * 3, first_nodes=5, max_nodes=5)

    # The five finish one step after the kill, so two normal steps are taken off.
    figures = figures_of({"tessera_majority": losing(6, 6), "ray_train_majority": losing(16, 0)})
    assert figures["tessera_majority_loss_s"] == 1
    assert figures["majority_loss_over_ray_train"] == 1 / 20


def test_repeated_steps_count_when_a_spare_takes_over_even_after_a_late_step():
    def losing(lost_at, resumed_at, first_number):
        steps = stretch(0, range(6), 3) + stretch(resumed_at, range(first_number, 12), 3)
        return Timeline(steps, [Event(lost_at, EventKind.KILL)])

    figures = figures_of({"tessera_only_replica": losing(5, 7, 5), "ray_train_only_replica": losing(5, 16, 0)})
    assert figures["only_replica_loss_over_ray_train"] == 2 / 16
    assert losing(4.75, 16, 0).replacement_cost_s(4.75) == 15.25


def test_churn_is_compared_over_the_seeds_that_both_have_run():
    parts = {
        "tessera_churn": without_restarts(),
        "tessera_churn_2": with_restarts(),
        "tessera_churn_3": with_restarts(),
    }
    figures = figures_of(parts | {"torchft_churn": with_restarts(), "torchft_churn_2": with_restarts()})
    assert figures["churn_seeds"] == 2
    assert figures["churn_loss_over_torchft"] == pytest.approx((5 / 53 + 26 / 41) / (2 * 26 / 41))
    assert figures["churn_loss_over_torchft_worst"] == 1
    assert figures["newcomer_over_torchft"] == (3.25 + 10.5) / 2 / 10.5


def test_a_newcomer_that_never_works_waits_until_the_end():
    assert without_restarts().until(15).join_delay_s(12) == 3


@pytest.mark.parametrize(
    ("nodes", "stages", "seconds"),
    [(2, 1, 1.5), (5, 1, 0.75), (2, 2, 1.625), (3, 2, 1.625), (5, 2, 0.875), (1, 2, float("inf"))],
)
def test_an_ideal_pipeline_has_a_bubble_and_the_pace_of_its_smallest_stage(nodes, stages, seconds):
    assert ideal_step_s(nodes, stages) == seconds


def under_trace(first_repeated=8, stages_after=2):
    """Five nodes make 8 steps in 7 s. Three die, and two have 13 s, for 8 steps, of which they make the last 4."""
    steps = paced(0, range(9), 0.875, 5, 2)
    steps += paced(15.125, range(first_repeated + 1, first_repeated + 5), 1.625, 2, stages_after)
    events = [Event(7, EventKind.KILL)] * 3
    return Timeline(steps, events, 20, 0.4, first_nodes=5, max_nodes=5, stages=2, survivor_restarts=1)


def test_the_worse_trace_is_the_figure_and_repeated_steps_count_once():
    figures = figures_of({"tessera_trace_a": under_trace(), "tessera_trace_b": under_trace(first_repeated=6)})
    assert figures["tessera_trace_a_goodput"] == 12 / 16
    assert figures["trace_goodput"] == figures["tessera_trace_b_goodput"] == 10 / 16
    assert figures["trace_cpu_busy"] == 0.4
    assert figures["tessera_trace_a_utilization"] == 12 * 3 / (5 * 7 + 2 * 13)
    assert figures["survivor_restarts"] == 2


def test_steps_in_fewer_stages_do_not_gain_from_the_pace():
    assert under_trace(stages_after=1).goodput() == 10 / 16


def test_the_loss_error_needs_the_reference_of_every_part():
    def reference(loss):
        return Timeline([Step(0, number, 1, loss) for number in range(20)])

    parts = {"tessera_churn": without_restarts(), "tessera_trace_a": under_trace(), "reference": reference(2.0)}
    assert "loss_error" not in figures_of(parts)
    assert figures_of(parts | {"reference_staged": reference(2.5)})["loss_error"] == 0.2


def test_a_pause_is_charged_to_the_event_that_it_follows():
    before, after = event_costs(under_trace(first_repeated=6))
    assert (before.change, before.lost_s) == (0, 0)
    assert (after.change, after.lost_s, after.repeated_steps, after.first_step_s) == (-3, 6 * 1.625, 2, 11.375)


def test_a_step_that_is_under_way_at_an_event_counts_in_part():
    run = Timeline(stretch(0, range(11), 3), [Event(4.5, EventKind.JOIN)], seconds=10)
    assert [cost.lost_s for cost in event_costs(run)] == [0, 0]


def test_only_a_process_that_ends_on_a_living_node_is_a_restart(monkeypatch, tmp_path):
    processes = {"a": set(), "b": set()}
    monkeypatch.setattr(runs, "_training_processes", lambda node: processes[node])
    run = runs.Run(SimpleNamespace(nodes=processes.keys()), None, tmp_path)
    run.count_restarts()
    assert run.survivor_restarts is None
    for now, restarts in [({"a": {1, 2}, "b": {3}}, 0), ({"a": {1, 2}, "c": {4}}, 0), ({"a": {5, 6}, "c": {4}}, 1)]:
        processes.clear()
        processes.update(now)
        run.count_restarts()
        assert run.survivor_restarts == restarts


def test_a_part_that_fails_loses_its_old_result_and_no_other_part(monkeypatch, tmp_path):
    def measure(contender, *arguments, **options):
        if contender == "tessera":
            raise SystemExit("It hangs.")
        return with_restarts()

    monkeypatch.setattr(runs, "measure", measure)
    folder = tmp_path / "results"
    folder.mkdir()
    without_restarts().save(folder / "tessera_churn.json")
    options = ["--folder", str(folder), "--logs", str(tmp_path), "--json", str(tmp_path / "figures"), "--costs"]

    main(["nodes", "--only", "t*_churn", *options])
    figures = json.loads((tmp_path / "figures").read_text())["figures"]
    assert (figures["results_measured"], figures["results_failed"]) == (1, 1)
    assert [path.name for path in folder.iterdir()] == ["torchft_churn.json"]
    with pytest.raises(SystemExit, match="No part matches"):
        main(["nodes", "--only", "churn"])
