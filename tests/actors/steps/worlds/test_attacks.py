"""One of seven participants tells the same lie whenever it can. Random lies are too rare to stall a run like that."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import Plan, ReadyToCommit, ReportUpdate
from actors.steps.consensus.membership_messages import StageRequest
from actors.steps.consensus.messages import Accept, Prepare
from actors.steps.core.effects import Send
from actors.steps.core.events import Received
from actors.steps.durability.messages import CheckpointAnnounced
from actors.steps.pipeline.messages import Backward
from actors.steps.state_transfer.messages import StateMismatch
from orchestrator.simulation.faults import WorldFault
from orchestrator.simulation.steps.world import StepWorld
from orchestrator.simulation.trace import Trace

LIAR = "s1r0"
Attack = Callable[[StepWorld, str, Any], Any]
"""(World, sender, message) -> what is sent instead; None for the message itself."""


def tell(world: StepWorld, name: str, message: object) -> None:
    node = world.named(name)
    world.kernel.after(0.0, world.deliver, node, node.generation, Received(world.named(LIAR).peer, message))


def huge_losses(world: StepWorld, who: str, message: Any) -> Any:
    return replace(message, loss=1e308) if who == LIAR and isinstance(message, Backward) else None


def never_what_was_planned(world: StepWorld, who: str, message: Any) -> Any:
    if who != LIAR or not isinstance(message, ReadyToCommit):
        return None
    step, counted = world.named(who).core.step, {} if message.counted else {0: 1.0}
    return ReportUpdate(message.slot, message.ballot, MemberReport(1, step, counted, 1.0, True, "same", message.number))


def restarted_for_leaders_only(world: StepWorld, who: str, message: Any) -> None:
    if who != LIAR and world.decided and isinstance(message, Plan | Prepare):
        for name in (member.name for member in world.members if member.name != LIAR):
            tell(world, name, StageRequest(message.slot - 1, 9 if name == who else 0, LIAR, 1, 0, "same"))


def false_average_of_another_stage(world: StepWorld, who: str, message: Any) -> Any:
    if who != LIAR or not isinstance(message, Accept) or message.decision.record is None:
        return None
    context = world.named(who).core.context
    decision = replace(message.decision, averages={**message.decision.averages, 2: "0" * 32})
    if context.paxos.proposer is not None:
        context.paxos.proposer.proposal = decision
    return replace(message, decision=decision, signed=context.proofs.propose(message.slot, message.ballot, decision))


def invented_checkpoints(world: StepWorld, who: str, message: Any) -> None:
    if who != LIAR and isinstance(message, ReadyToCommit):
        tell(world, who, CheckpointAnnounced(0, world.named(who).core.step + 1))


def joiners_are_wrong(world: StepWorld, who: str, message: Any) -> None:
    if who == "new" and hasattr(message, "report"):
        tell(world, who, StateMismatch(message.report.commit, message.report.parameter_hash))


def attacked(attack: Attack, **setup: Any) -> StepWorld:
    def meddle(who: str, effect: Any) -> list[Any]:
        told = attack(world, who, effect.message) if isinstance(effect, Send) else None
        return [effect if told is None else replace(effect, message=told)]

    world = StepWorld(1, (3, 2, 2), trace=Trace(), meddle=meddle, liar=LIAR, liars=1, steps=9, rebalance=False, **setup)
    return world


@pytest.mark.parametrize(
    "attack", [huge_losses, never_what_was_planned, restarted_for_leaders_only, false_average_of_another_stage]
)
def test_the_run_commits_every_step(attack: Attack) -> None:
    assert attacked(attack).settle(600.0) == ""


def test_checkpoints_are_written_although_the_liar_says_that_they_exist() -> None:
    world = attacked(invented_checkpoints, checkpoint_interval=3)
    assert world.settle(200.0) == "" and set(world.store.complete) == {(0, 3), (0, 6), (0, 9)}


def test_a_joiner_keeps_its_parameters_although_the_liar_calls_them_wrong() -> None:
    world = attacked(joiners_are_wrong)
    world.kernel.at(8.0, world.begin, WorldFault(8.0, "join", ("new",), 0.0))
    assert world.settle(200.0) == "" and world.named("new").core.is_voter and world.notes["fetched"] == 1
