"""Rounded averages and unequal shares in the worlds of the step protocol."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.shared.effects import Send
from sharding.config import AveragingConfig
from tests.effort import by_effort
from tests.worlds.lies import seeds as lie_seeds
from tests.worlds.seeds import many
from tests.worlds.steps import seeds as step_seeds
from tests.worlds.steps.world import StepWorld


@pytest.mark.slow
@pytest.mark.parametrize("one", [step_seeds.one, lie_seeds.one], ids=["faults", "lies"])
@pytest.mark.parametrize(("interval", "bits"), [(1, 8), (4, 4)])
def test_disturbed_runs_with_rounded_averages_keep_the_contract(one, interval, bits):
    seeds = by_effort(quick=1, usual=1, long=300)
    reached, broken = many(partial(step_seeds.with_rounds, one, interval, bits=bits), range(seeds), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["ended: all committed"] > 0.6 * seeds


@pytest.mark.parametrize("replicas", [2, 3])
def test_signed_sums_of_rounded_bytes_show_who_reports_another_average(replicas):
    """Two replicas have swapped their parts before. Three have unequal shares, so their owners do not take turns."""
    signers = set()

    def meddle(who, effect):
        match effect:
            case Send(message=ReadyToCommit() as report) if who == "s0r1" and world.named(who).core.step == 1:
                return [replace(effect, message=replace(report, average_hash="0" * 32))]
            case Send(message=GradientSlice(phase=AllReducePhase.GATHER, signed=signed)) if signed:
                assert effect.payload[0].dtype == np.uint8
                signers.add((who, world.nodes[effect.to].name))
        return [effect]

    world = StepWorld(1, (replicas, 3), meddle=meddle, liar="s0r1", liars=1, averaging=AveragingConfig(bits=4))
    while 0 not in world.decided:
        world.run(0.1)
    for node in world.up():
        node.core.context.speeds.learn_uplinks({one.peer: 1e4 if one.name == "s0r0" else 1e6 for one in world.up()})
    assert world.settle(600) == ""
    excluded = [detail for _, _, _, detail in world.said if "not the one that the replicas of its stage have" in detail]
    assert excluded and all("s0r1" in detail for detail in excluded)
    assert (("s0r0", "s0r1") in signers) == (replicas == 2)
