"""Rounds whose microbatches travel packed, and large stages with slow uplinks, in virtual time."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest

from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import StepProfile
from actors.steps.local_steps import progress
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from tests.actors.steps.worlds.test_rounds import RoundWorld
from tests.effort import some_seeds
from tests.worlds.large.seeds import LARGE
from tests.worlds.steps.world import StepWorld


class PackedWorld(RoundWorld):
    """Notes for each decided round whether its record is packed."""

    def __init__(self, *given, **changes):
        self.packed = {}
        super().__init__(*given, **changes)

    def perform(self, node, effect):
        decision = node.core.context.decision
        if decision.has_details and decision.record and decision.record.local_steps:
            self.packed[decision.record.step] = decision.record.local_steps.packed is not None
        super().perform(node, effect)


@pytest.mark.slow
@pytest.mark.parametrize("seed", some_seeds(3))
@pytest.mark.parametrize("changes", [{"plain_work_bytes": 0}, {"plain_work_bytes": 0, "liars": 1}, LARGE], ids=range(3))
def test_a_new_leader_continues_a_round_from_packed_reports_and_each_microbatch_counts_once(seed, changes):
    world = PackedWorld(seed, [4, 5], num_microbatches=8, **changes)
    world.reach(8)
    world.until(lambda: any(len(node.core.context.plan.losses) >= 3 for node in world.up()), 600.0)
    world.hit("kill", next(node.name for node in world.up() if node.core.is_leader))
    assert world.settle(900) == ""
    assert world.packed == {0: True, 8: True, 16: True}
    assert {record.loss for record in world.decided.values() if record.tokens} == {3.5}
    assert not world.notes["reset"]


def test_a_round_ends_early_when_its_routes_fill_their_room(monkeypatch):
    monkeypatch.setattr(progress, "SURELY_FITS", 0)
    monkeypatch.setattr(progress, "FULL", 40 / 2**20)
    world = RoundWorld(1, [2, 2], steps=8)
    assert world.settle(600) == ""
    assert len(world.rounds) > 1 and world.rounds[-1][1] == 8


def test_slow_uplinks_in_a_grid_send_their_vector_once_and_add_nothing():
    slow = {"s0r1", "s0r4", "s0r6"}
    slices = Counter()

    def make(setup, me, *given, **named):
        profile = partial(StepProfile, 1.0, up_bytes_per_s=6e5 if me.name in slow else 2.4e6)
        return StepProtocol(setup, me, *given, **named, profile=profile)

    def meddle(name, effect):
        if isinstance(effect, effects.Send) and isinstance(effect.message, GradientSlice):
            slices[name, effect.message.step_id] += len(effect.payload[0])
        return [effect]

    world = StepWorld(1, (9,), make=make, meddle=meddle, steps=2, num_microbatches=9, averaging_links=4)
    assert world.settle(600) == ""
    vector = min(slices.values())
    assert {slices[name, 1] for name in slow} == {vector}
