"""Which replicas the losses of their routes put out."""

from __future__ import annotations

import random

import pytest

from actors.steps.large_mesh.lanes import LaneChoice
from actors.steps.open_run.flowing.route_losses import RoutedLoss, RouteLosses

STAGES = [[f"{stage}{number}" for number in range(4)] for stage in "ab"]
EVERYBODY = {name for stage in STAGES for name in stage}


def round_of(mean, size=64, spread=0.2, works=lambda step, name: True, seed=0):
    """Return eight steps with random routes. `mean` gives the expected loss for a step and a route."""
    rng = random.Random(seed)
    losses = []
    for step in range(8):
        for _ in range(size):
            route = [rng.choice([name for name in stage if works(step, name)]) for stage in STAGES]
            losses.append(RoutedLoss(step, route, rng.gauss(mean(step, route), spread)))
    return losses


def garbage(*cheaters, excess=1.0):
    return lambda step, route: 3 + excess * (step > 0 and any(name in route for name in cheaters))


@pytest.mark.parametrize("cheaters", [[], ["a0"], ["b1", "b2"]])
def test_cheaters_are_out_after_one_round_and_their_neighbours_are_not(cheaters):
    assert sorted(RouteLosses().judge(round_of(garbage(*cheaters)), EVERYBODY)) == cheaters


def test_a_difference_within_the_margin_is_allowed_however_certain_it_is():
    assert not RouteLosses().judge(round_of(garbage("a0", excess=0.05), spread=0.001), EVERYBODY)


def test_weak_evidence_adds_up_over_three_rounds():
    rule = RouteLosses()
    rounds = [round_of(garbage("a0", excess=0.19), size=12, seed=seed) for seed in range(3)]
    assert not any(RouteLosses().judge(losses, EVERYBODY) for losses in rounds)
    assert ["a0"] in [rule.judge(losses, EVERYBODY) for losses in rounds]


def test_honest_rounds_do_not_hide_a_later_one():
    rule = RouteLosses()
    found = [rule.judge(round_of(garbage("a0", excess=excess)), EVERYBODY) for excess in (0, 0, 0.2)]
    assert found == [[], [], ["a0"]]


@pytest.mark.parametrize(("excess", "out"), [(0, []), (1, ["a0"])])
def test_a_newcomer_may_lag_by_the_steps_that_it_has_missed(excess, out):
    def mean(step, route):
        return 6 - 0.4 * (step - 3) + excess if "a0" in route else 6 - 0.4 * step

    losses = round_of(mean, works=lambda step, name: name != "a0" or step >= 3)
    assert RouteLosses().judge(losses, EVERYBODY) == out


def test_nobody_is_out_for_the_routes_that_it_shares_with_a_faulty_founder():
    losses = round_of(garbage("b0"))
    for routed in losses[::2]:
        if "a0" in routed.route:
            losses.append(RoutedLoss(routed.step, ["a0", "b0"], 4.0))
    assert not RouteLosses().judge(losses, set(STAGES[0]))


@pytest.mark.parametrize("seed", range(4))
def test_a_cheater_is_told_from_the_others_of_its_lane(seed):
    rng = random.Random(seed)
    stages = [sorted(rng.randbytes(32).hex() for _ in range(12)) for _ in range(8)]
    speeds = {name: 1.0 for stage in stages for name in stage}
    lanes = LaneChoice(stages, stages[0], speeds, dict.fromkeys(speeds, ()), {}, microbatches=512, mixes=True)
    routes = [lanes.choose(index, ("",) * 8)[1] for index in range(512)]
    mean = garbage(stages[3][5])
    losses = [RoutedLoss(step, route, rng.gauss(mean(step, route), 0.3)) for step in range(4) for route in routes]
    assert RouteLosses().judge(losses, speeds) == [stages[3][5]]
