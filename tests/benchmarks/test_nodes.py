"""The arithmetic of `scripts/bench nodes`, on runs whose costs are known."""

from __future__ import annotations

import json
from itertools import pairwise

import pytest

from benchmarks.__main__ import main
from benchmarks.nodes.figures import figures_of
from benchmarks.nodes.timeline import Event, EventKind, Step, Timeline
from benchmarks.nodes.workload import CHURN_S, draw_churn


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
