"""Worlds whose stages average on a grid."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial

import pytest

from actors.run_events.planning import MemberExcluded
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.shared.effects import Notify, Send
from tests.actors.steps.worlds.test_disputes import other_sum
from tests.effort import by_effort
from tests.worlds.seeds import many
from tests.worlds.steps import seeds
from tests.worlds.steps.world import StepWorld


@pytest.mark.parametrize(("interval", "bits"), [(1, 32), (4, 4)])
def test_disturbed_runs_keep_the_contract(interval, bits):
    count = by_effort(quick=1, usual=2, long=150)
    one = partial(seeds.one, layouts=((5,), (7,), (9,), (6, 5)), averaging_links=3)
    reached, broken = many(partial(seeds.with_rounds, one, interval, bits=bits), range(count), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["ended: all committed"] > 0.6 * count


@pytest.mark.parametrize("lie", [*AllReducePhase, "hash", "two signed sums", "unsigned sum"])
@pytest.mark.slow
def test_only_the_replica_that_withholds_or_lies_is_left_out(lie):
    excluded, phases = set(), set()

    def meddle(who, effect):
        if isinstance(effect, Notify) and isinstance(effect.event, MemberExcluded):
            excluded.add(effect.event.participant)
        match effect if who == world.liar and world.named(who).core.step == 1 else None:
            case Send(message=ReadyToCommit() as report) if lie == "hash":
                return [replace(effect, message=replace(report, average_hash="0" * 32))]
            case Send(message=GradientSlice(phase=phase)):
                phases.add(phase)
                if phase == lie:
                    return []
                if phase is AllReducePhase.GATHER and lie.endswith(("sum", "sums")):
                    return [other_sum(world, effect, signs=lie == "two signed sums")]
        return [effect]

    names = [member.name for member in StepWorld(1, (7,)).members]
    world = StepWorld(1, (7,), meddle=meddle, liar=names[5], liars=1, steps=2, averaging_links=4)
    assert world.settle(600) == ""
    assert excluded == {f"{world.liar} (stage 0)"} and AllReducePhase.PARTIAL in phases
