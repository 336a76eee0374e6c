"""Worlds in which one of seven participants lies, at random and on purpose."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.messages import Decided, Promise
from actors.steps.member.decision_check import DecisionCheck
from actors.steps.member.departure import Departure
from actors.steps.pipeline.messages import Forward
from actors.steps.shared.effects import Send
from tests.effort import by_effort
from tests.worlds.lies import seeds
from tests.worlds.lies.liar import Tampering
from tests.worlds.seeds import many
from tests.worlds.steps.seeds import SETTLE_S
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

SEEDS = by_effort(quick=20, usual=25, long=300)


def test_runs_with_a_liar_commit_every_step() -> None:
    reached, broken = many(seeds.one, range(SEEDS), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["ended: all committed"] == SEEDS
    for lie in Tampering:
        kinds = [kind for kind in reached if kind.startswith(f"{lie} ")]
        assert len(kinds) > 10, f"{lie}: {kinds}"


def caught(*kinds: Tampering, first: int) -> bool:
    """Whether such lies break the contract, or a participant, in any of 900 worlds. The first has done so before."""
    return any(many(partial(seeds.one, kinds=kinds), [seed], 1)[1] for seed in range(first, first + 900))


@pytest.mark.slow
def test_believing_a_decision_without_its_proof_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def believes(self: DecisionCheck, peer: str, message: Decided) -> bool:
        return True

    monkeypatch.setattr(DecisionCheck, "believes", believes)
    assert caught(Tampering.MUTATED, Tampering.EQUIVOCATED, first=94)


@pytest.mark.slow
def test_believing_one_voter_that_the_run_has_ended_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def aborted(self: Departure, peer: str, message: Abort) -> None:
        self._context.fail(message.reason, tell=False)

    monkeypatch.setattr(Departure, Departure.handlers[Abort], aborted)
    assert caught(Tampering.FORGED, first=5)


@pytest.mark.slow
def test_a_plain_majority_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    def quorum(self: CommittedView) -> int:
        return self.voters // 2 + 1 if self.number else self.voters

    monkeypatch.setattr(seeds, "DOUBLE_VOTES", 1.0)
    with monkeypatch.context() as planted:
        planted.setattr(CommittedView, "quorum", property(quorum))
        seed = next(one for one in range(3, 11) if "commits another step" in "".join(many(seeds.one, [one], 1)[1]))
    assert not many(seeds.one, by_effort(quick=[seed], usual=[seed], long=range(11)), 1)[1]


def test_a_microbatch_of_an_invented_plan_does_not_keep_the_true_one_out() -> None:
    invented: list[Send] = []

    def meddle(who: str, effect: Any) -> list[Any]:
        if who != "s0r0" or not isinstance(effect, Send) or not isinstance(effect.message, Forward):
            return [effect]
        route = replace(effect.message.route, plan=(1 << 40, 0, 0))
        invented.append(replace(effect, message=replace(effect.message, route=route)))
        return [invented[-1], effect]

    world = StepWorld(3, (2, 2, 3), trace=Trace(), meddle=meddle, liar="s0r0", liars=1)
    assert world.settle(SETTLE_S) == "" and invented and not world.notes["overdue"]


def test_a_leader_gets_no_average_of_another_stage() -> None:
    """Whoever has all averages has the parameters. The invariant of the share includes them."""

    def meddle(who: str, effect: Any) -> list[Any]:
        if who != "s0r0" or not isinstance(effect, Send) or not isinstance(effect.message, StartAveraging):
            return [effect]
        groups = {**effect.message.groups, 1: tuple(sorted({*effect.message.groups[1], world.named(who).peer}))}
        return [replace(effect, message=replace(effect.message, groups=groups))]

    world = StepWorld(3, (3, 4), trace=Trace(), meddle=meddle, liar="s0r0", liars=1, max_share=0.5, steps=8)
    assert world.settle(SETTLE_S) == ""
    assert any("it lets others average than those that serve stage 1" in text for _, _, _, text in world.said)


def test_a_plan_of_the_future_in_a_promise_is_not_adopted() -> None:
    """No later plan would replace it, and each leader would pass it on to the next."""
    lied_to: set[str] = set()

    def meddle(who: str, effect: Any) -> list[Any]:
        if who != "s0r0" or not isinstance(effect, Send) or not isinstance(effect.message, Promise):
            return [effect]
        lied_to.add(effect.to)
        report = replace(effect.message.report, last_plan=(1 << 40, 0, 0))
        return [replace(effect, message=replace(effect.message, report=report))]

    world = StepWorld(3, (3, 4), trace=Trace(), meddle=meddle, liar="s0r0", liars=1)
    while not world.finished and world.now < SETTLE_S:
        world.run(0.5)
        assert all(node.core.context.plan.last_plan < (1 << 40, 0, 0) for node in world.up())
    assert lied_to and world.finished
