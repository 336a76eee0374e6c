"""What a loss costs a large round. The world's exact model checks that each chunk has each microbatch once."""

from __future__ import annotations

from collections import Counter

import pytest

from actors.run_events.planning import MicrobatchesRepeated
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.planned_route import Attempt
from actors.steps.pipeline.stage_attempts import StageAttempts
from actors.steps.shared import arrays, effects
from actors.steps.shared.setup import ConsensusConfig
from orchestrator.testing.faults import WorldFault
from sharding.config import AveragingConfig
from tests.effort import by_effort
from tests.worlds.large import churn


class Watched(churn.SlowAverages):
    def __init__(self, layout=(7, 7), bits=32, **changes):
        self.exports, self.first_chunks, self.commits = Counter(), [], {}
        self.repeated = set()
        setup = {"num_microbatches": 28, "min_timeout_s": 7.0, "validate_every": 0, "rebalance": False, "steps": 100}
        averaging = AveragingConfig(4, bits, growth=0.0)
        super().__init__(3, layout, averaging=averaging, averaging_links=8, **churn.LARGE | setup | changes)

    def perform(self, node, effect):
        match effect:
            case effects.ExportGradient():
                self.exports[node.name] += 1
            case effects.Send(_, GradientSlice(phase=AllReducePhase.SCATTER, chunk=chunk)):
                self.first_chunks.append(chunk)
            case effects.Notify(MicrobatchesRepeated(step=step, microbatches=indices)):
                self.repeated.update(28 * step + index for index in indices)
            case effects.DecisionTaken(proven) if proven.decision.record is not None and proven.decision.has_details:
                self.commits[proven.decision.step] = proven.decision
        super().perform(node, effect)

    def until(self, condition):
        while not condition():
            assert self.now < 600
            self.run(0.25)

    def in_the_middle_of_the_average(self):
        self.until(lambda: self.orders)
        self.run(4 * churn.CHUNK_S + 1)
        self.first_chunks.clear()

    def kill(self, node):
        self.begin(WorldFault(self.now, "kill", (node.name,), 0.0))
        return node

    def without_vote(self, stage):
        return next(node for node in self.up() if node.core.stage == stage and not node.core.is_voter)

    def first_commit(self):
        self.until(lambda: self.commits)
        return self.commits[min(self.commits)]


@pytest.mark.parametrize("bits", [32, 4])
@pytest.mark.slow
def test_a_death_leaves_the_other_stage_alone_and_its_own_the_finished_chunks(bits):
    world = Watched(bits=bits)
    world.in_the_middle_of_the_average()
    before = world.orders[-1]
    lost = world.kill(world.without_vote(1))
    commit = world.first_commit()
    after = world.orders[-1]
    assert after.attempts[0] == before.attempts[0] and after.attempts[1].chunks >= 1
    assert min(world.first_chunks) == after.attempts[1].chunks
    assert {(node.core.stage, world.exports[node.name]) for node in world.up()} == {(0, 1), (1, 2)}
    assert lost.peer not in commit.work and not commit.codec_learns
    world.until(lambda: 8 in world.commits)
    assert world.commits[8].codec_learns


def test_all_replicas_share_the_lost_microbatches_and_every_receipt_holds():
    world = Watched()
    world.in_the_middle_of_the_average()
    before = world.orders[-1].work
    lost = world.kill(world.without_vote(1))
    commit = world.first_commit()
    more = {peer: set(work) - set(before[peer]) for peer, work in commit.work.items()}
    assert set().union(*more.values()) == set(before[lost.peer]) == world.repeated and world.passed
    assert {peer for peer in more if more[peer]} == {node.peer for node in world.up() if node.core.stage == 1}
    receipts = {commit.members[number].peer_id: one for number, one in commit.receipts.items()}
    stages = {member.peer_id: member.stage for member in commit.members}
    assert world.up()[0].core.context.proofs.signers(commit.slot, commit.work, stages, receipts) == set(commit.work)


def test_a_new_leader_resumes_all_stages():
    world = Watched()
    world.in_the_middle_of_the_average()
    world.kill(world.nodes[world.up()[0].core.context.leader.peer_id])
    world.first_commit()
    assert all(attempt.chunks for attempt in world.orders[-1].attempts.values())


def test_a_short_average_begins_anew():
    world = Watched(min_timeout_s=100.0)
    world.in_the_middle_of_the_average()
    world.kill(world.without_vote(1))
    world.first_commit()
    assert not world.resumed


@pytest.mark.slow
def test_a_newcomer_is_admitted_during_an_average_without_disturbing_it_and_works_in_the_next_round():
    world = Watched()
    world.until(lambda: world.orders)
    world.begin(WorldFault(world.now, "join", ("new",), 0.0))
    commit = world.first_commit()
    new = world.named("new").peer
    assert new in commit.assignments and new not in commit.holders
    assert set(world.exports.values()) == {1} and commit.codec_learns
    world.until(lambda: 8 in world.commits)
    assert world.commits[8].work[new]


@pytest.mark.slow
def test_a_member_that_leaves_shortens_no_round():
    world = Watched()
    world.until(lambda: world.up()[0].core.context.plan.routes)
    leaver = world.without_vote(0)
    world.begin(WorldFault(world.now, "leave", (leaver.name,), 0.0))
    commit = world.first_commit()
    assert commit.step == 4 and commit.work[leaver.peer]
    world.until(lambda: 8 in world.commits)
    assert leaver.peer not in world.commits[8].work and not world.passed


@pytest.mark.slow
def test_whoever_has_sent_more_than_it_declared_leaves_no_chunk_behind_by_dying(monkeypatch):
    monkeypatch.setattr(arrays, "CHUNK", 1)  # each owner has judged all parts by its first chunk, and gets a second
    world = Watched((7, 3), consensus=ConsensusConfig(check_share=0.01))
    world.until(lambda: world.up()[0].core.context.plan.routes)
    cheat = world.without_vote(1)

    def meddle(name, effect):
        is_part = name == cheat.name and isinstance(getattr(effect, "message", None), GradientSlice)
        is_late = is_part and effect.message.phase is AllReducePhase.SCATTER and effect.message.chunk > 2
        return [effects.Send(effect.to, effect.message, (1e6 * effect.payload[0],)) if is_late else effect]

    world._meddle = meddle
    world.until(lambda: world.orders)
    world.run(5 * churn.CHUNK_S + 1)
    world.kill(cheat)
    world.until(lambda: 8 in world.commits)  # the world has checked the parameters of commit 4
    assert cheat.peer not in world.commits[4].work and world.notes["part-refused"]


def test_a_stage_keeps_only_what_all_that_have_worked_have_of_one_attempt_at_the_same_steps():
    def kept(**reached):
        attempts = StageAttempts()
        for peer, attempt in reached.items():
            attempts.heard(peer, attempt)
        counted = {"a": (0,), "b": (1,), "idle": ()}
        fresh = Attempt((9, 0, 1), 4, 0)
        (one,) = attempts.choose([list(counted)], counted, fresh, weigh=lambda group: ()).values()
        return one.attempt.chunks, one.group

    first, second, everybody = (5, 0, 1), (5, 0, 2), ("a", "b", "idle")
    assert kept(a=Attempt(first, 4, 7), b=Attempt(first, 4, 5)) == (5, ("a", "b"))
    assert kept(a=Attempt(first, 4, 7), b=Attempt(first, 4, 5), idle=Attempt(first, 4, 2)) == (2, everybody)
    assert kept(a=Attempt(first, 4, 7)) == (0, everybody)
    assert kept(a=Attempt(first, 4, 7), b=Attempt(second, 4, 5)) == (0, everybody)
    assert kept(a=Attempt(first, 3, 7), b=Attempt(first, 3, 5)) == (0, everybody)


def test_a_contributor_cannot_draw_the_repeats_to_itself_by_claiming_a_newer_attempt():
    attempts = StageAttempts(lambda peer: peer == "founder")
    for peer, slot in {"founder": 5, "honest": 5, "liar": 2**40}.items():
        attempts.heard(peer, Attempt((slot, 0, 1), 4, 7))
    assert attempts.taking_part(["founder", "honest", "liar"]) == ["founder", "honest"]
    assert attempts.taking_part(["honest", "liar"]) == []


def test_a_new_leader_keeps_nothing_of_an_average_with_a_replica_that_has_other_parameters():
    world = Watched()
    world.until(lambda: world.orders)
    world.without_vote(1).core.context.held.parameter_hash = "1:other"
    world.until(lambda: world.notes["excluded"])
    world.run(0.25)
    assert len(world.orders) == 1
    world.kill(world.nodes[world.up()[0].core.context.leader.peer_id])
    world.first_commit()
    assert not world.resumed


@pytest.mark.slow
@pytest.mark.parametrize("story", [churn.churn, churn.joint_churn])
def test_drawn_losses_resume_averages_and_break_nothing(story):
    reached = sum(map(story, range(by_effort(quick=3, usual=4, long=200))), Counter())
    assert reached["an average resumes"] and reached["ended: all committed"] >= 3
