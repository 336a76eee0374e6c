"""Worlds whose committee is smaller than the mesh."""

from __future__ import annotations

import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from actors.participant.status_snapshot import vote_statuses
from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.leader_messages import Heartbeat
from actors.steps.consensus.membership_messages import Abort, RemoveVoters
from actors.steps.consensus.messages import Accept, BallotRejected, Decided, Prepare
from actors.steps.consensus.proof import Proof
from actors.steps.shared import events
from actors.steps.shared.effects import DecisionTaken, Send
from orchestrator.ledger.proofs.proven_run import DecisionChain
from orchestrator.run.operate.remove_voters import lost_voters
from orchestrator.telemetry.terminal.status_view import vote_lines
from orchestrator.testing.faults import WorldFault
from tests.effort import by_effort
from tests.worlds.committee import seeds as committee_seeds
from tests.worlds.committee.seeds import CommitteeWorld
from tests.worlds.seeds import many
from tests.worlds.trace import Violation

SEEDS = by_effort(quick=5, usual=5, long=500)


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
    monkeypatch.setattr("actors.steps.shared.step_state.StepContext.send_voters", lambda at, one: at.send_members(one))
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
        seats = tuple(sorted([context.me.peer_id, *friends[:3]]))
        packed = replace(decision, committee=seats, view_number=context.view.number + 1)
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


def test_the_owner_removes_the_whole_committee_by_the_status_and_all_decisions_verify():
    taken = {}

    def keeps(who, effect):
        if isinstance(effect, DecisionTaken):
            taken.setdefault(effect.proven.decision.slot, effect.proven)
        return [effect]

    world = begun((7, 7), meddle=keeps, steps=3)
    witness = others(world)[-1]
    world.lose([*world.voters(), *others(world)[:3]])  # unless they are named, these are the substitutes
    world.run(30.0)
    lists = {name: vote_statuses(witness.core, voting=name == "votes") for name in ("votes", "non_voters")}
    status = SimpleNamespace(**lists, paused=witness.core.why_paused, committed_view=witness.core.context.view.number)
    status.traits = ()
    status.standstill = None
    status.liars = status.tolerated_liars = 0
    assert [line.plain.split(":")[0] for line in vote_lines(status)] == ["PAUSED", "3 of 14 members decide", "view 1"]
    named = lost_voters(status, [vote.name for vote in status.votes])
    world.give(witness, events.Received(witness.peer, RemoveVoters(status.committed_view, named, "00")))
    world.removed = True
    world.until(lambda: False, "the end")
    chain = DecisionChain(witness.core.context.proofs, CommittedView.first(world.members))
    assert not any(chain.follow(taken[slot]) for slot in sorted(taken)) and len(taken[1].proof.votes) == 9


def test_a_removal_is_repeated_for_voters_that_had_not_noticed_a_death_yet():
    world = begun((3, 3), committee_size=9)
    by_name = sorted(world.up(), key=lambda node: node.name[::-1])  # both stages in each half
    first, *knows_late = by_name[:3]
    for node in by_name[3:]:
        world.begin(WorldFault(world.now, "freeze", (node.name,), 1e6))
        world.give(first, events.PeerLost(node.peer, "gossip reports it dead", gone=True))
    world.remove_lost(first)
    world.run(0.3)
    assert first.core.context.view.removed and not any(node.core.context.view.removed for node in knows_late)
    world.until(lambda: first.core.step > 2, "further commits")


def test_a_run_in_which_all_have_voted_gets_a_committee_after_a_restart():
    world = begun(committee_size=8, snapshot_interval=1, steps=4)
    for node in world.up():
        world.begin(WorldFault(world.now, "kill", (node.name,), 1.0))
    world.setup = replace(world.setup, committee_size=3)
    assert world.settle(600) == "" and len(world.newest.committee) == 3
