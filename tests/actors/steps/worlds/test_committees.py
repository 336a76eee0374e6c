"""Worlds whose committee is smaller than the mesh."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.leader_messages import Heartbeat
from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.messages import Accept, BallotRejected, Decided, Prepare
from actors.steps.consensus.proof import Proof
from actors.steps.core import events
from actors.steps.core.effects import Send
from orchestrator.simulation.faults import WorldFault
from orchestrator.simulation.seeds import many
from orchestrator.simulation.steps import committee_seeds
from orchestrator.simulation.steps.committee_seeds import CommitteeWorld
from orchestrator.simulation.trace import Violation
from tests.effort import by_effort

SEEDS = by_effort(quick=5, usual=10, long=500)


def begun(layout=(4, 4), **changes):
    world = CommitteeWorld(1, layout, **{"committee_size": 3, "steps": 6, "rebalance": False, **changes})
    world.until(lambda: all(node.core.step > 0 for node in world.up()), "the first commit")
    return world


def others(world):
    return [node for node in world.up() if not node.core.is_voter]


def leaders(world):
    return {record.leader for record in world.decided.values()}


def test_safety_holds_with_faults_losses_churn_and_liars():
    reached, broken = many(committee_seeds.one, range(SEEDS), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["a whole new committee"] and reached["singly, ended: all committed"] == SEEDS // 5


def test_counting_a_member_without_a_vote_is_caught(monkeypatch):
    monkeypatch.setattr(CommittedView, "has_vote", lambda view, peer: peer in view.peers)
    monkeypatch.setattr(CommittedView, "is_outside_committee", lambda view, peer: False)
    monkeypatch.setattr("actors.steps.core.step_state.StepContext.send_voters", lambda at, one: at.send_members(one))
    with pytest.raises(Violation, match="committee"):
        committee_seeds.faults(0)


def test_members_without_a_vote_can_neither_unseat_the_leader_nor_decide_nor_end_the_run():
    world = begun()
    (leader,), known = [node for node in world.up() if node.core.is_leader], world.newest
    view, slot, outsiders = known.view, known.slot + 1, others(world)
    invented = replace(known, slot=slot)
    votes = {node.peer: node.core.context.proofs.sign(view, 0, invented) for node in outsiders}
    for node in outsiders[:2]:
        ballot = next(ballot for ballot in range(1, 9) if view.ballot_owner(slot, ballot).peer_id == node.peer)
        promises = {one.peer: one.core.context.proofs.sign_promise(view, slot, ballot) for one in outsiders}
        proofs = node.core.context.proofs
        for message in (
            Prepare(slot, ballot, view.number, mandate=proofs.prove(view, ballot, promises)),
            Prepare(slot, ballot, view.number, mandate=Proof()),
            Heartbeat(slot, ballot, 1, False, steps_down=True),
            Accept(slot, ballot, invented),
            BallotRejected(slot, ballot),
            Decided(invented, proofs.prove(view, 0, votes)),
        ):
            for to in world.up():
                world.give(to, events.Received(node.peer, message)) if to is not node else None
    assert all(node.core.context.paxos.promised == 0 for node in world.up()) and world.newest.slot < slot
    world.lose(outsiders[:1])
    for to in world.up():
        world.give(to, events.Received(outsiders[0].peer, Abort("it is over")))
    assert world.settle(300) == "" and leaders(world) == {leader.name} and not world.notes["leader"]


def test_a_stop_counts_from_a_site_without_a_seat():
    world = begun(checkpoint_interval=100, steps=100)
    world.give(others(world)[0], events.SaveAndStop("enough"))
    world.until(lambda: len(world.failures) == 8, "all have stopped")
    assert set(world.failures.values()) == {"enough"} and world.newest.step < 5


def test_a_member_that_cannot_reach_the_leader_keeps_up_through_others():
    world = begun(steps=30)
    (leader,), cut_off = [node for node in world.up() if node.core.is_leader], others(world)[0]
    world.begin(WorldFault(world.now, "pair", (leader.name, cut_off.name), 1e6))
    world.until(lambda: cut_off.core.step > 5, "it has learned of later steps")
    assert cut_off.core.step > 5 and leaders(world) == {leader.name}


def test_a_lying_leader_cannot_choose_the_voters():
    def packs(who, effect):
        if not (isinstance(effect, Send) and isinstance(effect.message, Accept)):
            return [effect]
        decision, context = effect.message.decision, world.named(who).core.context
        if decision.record is not None or decision.slot == 1 or world.liar not in ("", who):
            return [effect]
        world.liar = who
        friends = [one.peer_id for one in decision.members if one.peer_id not in decision.committee]
        packed = replace(decision, committee=tuple(sorted([context.me.peer_id, *friends[:3]])))
        signed = context.proofs.propose(decision.slot, effect.message.ballot, packed)
        return [replace(effect, message=replace(effect.message, decision=packed, signed=signed))]

    world = CommitteeWorld(1, (5, 5), committee_size=4, liars=1, meddle=packs, rebalance=False, steps=99)
    world.until(lambda: world.newest.step > 0, "the first commit")
    committee = world.newest.committee
    world.arrive("new")
    world.peers.review()
    world.until(lambda: world.named("new").core.is_admitted, "a change of view")
    assert any("its committee is not the one that the rule chooses" in text for *_, text in world.said)
    assert world.newest.committee == committee


def test_a_commit_that_only_one_member_without_a_vote_knows_outlives_the_whole_committee():
    told = []

    def hides(who, effect):
        is_decided = isinstance(effect, Send) and isinstance(effect.message, Decided)
        return [] if told and is_decided and (effect.to != told[0].peer or who == told[0].name) else [effect]

    world = begun(meddle=hides)
    told.append(others(world)[0])
    knows, step = told[0], world.newest.step
    world.until(lambda: knows.core.step > step, "one more commit")
    commit = knows.core.context.decision
    world.lose(world.voters())
    world.run(30.0)
    assert all(node.core.paused for node in world.up()) and sum(node.core.step > step for node in world.up()) == 1
    world.remove_lost(next(node for node in world.up() if node is not knows))
    told.clear()
    assert world.settle(600) == "" and world.decisions[commit.slot].digest == commit.digest
