"""One of seven participants tells the same lie whenever it can. Random lies are too rare to stall a run like that."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from actors.messaging.registry import build_registry
from actors.steps.consensus.commit_record import Traffic
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.leader_messages import Plan, ReadyToCommit, ReportUpdate
from actors.steps.consensus.membership_messages import StageRequest
from actors.steps.consensus.messages import Accept, Prepare
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone, MicrobatchLate
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced
from actors.steps.recovery.transfer_messages import StateMismatch
from actors.steps.shared.effects import Send
from actors.steps.shared.events import Received
from actors.steps.shared.shard_jobs import Purpose, TokensOf
from orchestrator.testing.faults import WorldFault
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

LIAR, NO_CORPUS = "s1r0", "s2r0"
NOTHING = object()
REGISTRY = build_registry()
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


def huge_traffic(world: StepWorld, who: str, message: Any) -> Any:
    if who != LIAR and isinstance(message, Accept):
        REGISTRY.encode(message)  # raises an error if it cannot be sent
    if isinstance(message, ReadyToCommit):
        return replace(message, traffic=Traffic(control=2**63 - 1 if who == LIAR else 100))
    return None


def plans_of_nonsense(world: StepWorld, who: str, message: Any) -> Any:
    """One origin has no corpus, and one microbatch does not exist."""
    if who != LIAR or not isinstance(message, Plan) or not message.routes.train:
        return None
    (index, row), *_ = message.routes.train.items()
    (poor,) = world.named(who).core.context.view.route_indices([world.named(NO_CORPUS).peer])
    return replace(message, routes=replace(message.routes, train={-5: row, index: (*row[:3], poor, *row[4:])}))


def idle_and_cut_off_from_its_replica(world: StepWorld, who: str, message: Any) -> Any:
    other = (world.named("s1r1").peer,)
    if who != LIAR and isinstance(message, Plan) and message.number == 1:
        report = MemberReport(1, message.step, {}, 1.0, True, "same", 1, other)
        tell(world, who, ReportUpdate(message.slot, message.ballot, report))
    if who == LIAR and hasattr(message, "report"):
        return replace(message, report=replace(message.report, unreachable=other))
    return NOTHING if who == LIAR and isinstance(message, Forward) else None


def idle_and_calls_others_late(world: StepWorld, who: str, message: Any) -> Any:
    if who != LIAR or not isinstance(message, Forward):
        return None
    late = MicrobatchLate(message.step_id, message.index, message.purpose, message.route, message.route.replicas[2])
    tell(world, world.named(who).core.context.leader.name, late)
    return NOTHING


def all_have_counted_it(world: StepWorld, who: str, message: Any) -> None:
    if isinstance(message, Backward):
        route = replace(message.route, origin=world.named(LIAR).peer, replicas=tuple(world.nodes))
        done = MicrobatchDone(message.step_id, 0, Purpose.TRAIN, 1.0, route)
        tell(world, world.named(who).core.context.leader.name, done)


def invented_checkpoints(world: StepWorld, who: str, message: Any) -> None:
    if who != LIAR and isinstance(message, ReadyToCommit):
        tell(world, who, CheckpointAnnounced(0, world.named(who).core.step + 1))


def joiners_are_wrong(world: StepWorld, who: str, message: Any) -> None:
    if who == "new" and hasattr(message, "report"):
        tell(world, who, StateMismatch(message.report.commit, message.report.parameter_hash))


def attacked(attack: Attack, **setup: Any) -> StepWorld:
    def meddle(who: str, effect: Any) -> list[Any]:
        told = attack(world, who, effect.message) if isinstance(effect, Send) else None
        if who != LIAR and isinstance(effect, Send) and isinstance(effect.payload, TokensOf):
            assert effect.payload.index >= 0
        if told is NOTHING:
            return []
        return [effect if told is None else replace(effect, message=told)]

    setup |= {"liars": 1, "steps": 9, "rebalance": False, "without_corpus": [NO_CORPUS]}
    world = StepWorld(1, (3, 2, 2), trace=Trace(), meddle=meddle, liar=LIAR, **setup)
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    "attack",
    [
        huge_losses,
        never_what_was_planned,
        restarted_for_leaders_only,
        false_average_of_another_stage,
        huge_traffic,
        plans_of_nonsense,
        idle_and_cut_off_from_its_replica,
        idle_and_calls_others_late,
        all_have_counted_it,
    ],
)
def test_the_run_commits_every_step(attack: Attack) -> None:
    assert attacked(attack).settle(3000.0) == ""


def test_checkpoints_are_written_although_the_liar_says_that_they_exist() -> None:
    world = attacked(invented_checkpoints, checkpoint_interval=3)
    assert world.settle(200.0) == "" and set(world.store.complete) == {(0, 3), (0, 6), (0, 9)}


def test_a_joiner_keeps_its_parameters_although_the_liar_calls_them_wrong() -> None:
    world = attacked(joiners_are_wrong)
    world.kernel.at(8.0, world.begin, WorldFault(8.0, "join", ("new",), 0.0))
    assert world.settle(200.0) == "" and world.named("new").core.is_voter and world.notes["fetched"] == 1
