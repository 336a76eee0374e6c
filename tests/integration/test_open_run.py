"""Open runs in the joint world: what contributors cannot do, however many of them are one person."""

import math
from dataclasses import replace
from unittest.mock import patch

import numpy as np
import pytest

from actors.steps.averaging.messages import PartSize
from actors.steps.open_run.flowing import clipping
from actors.steps.open_run.flowing.ledger import RoundLedger, trace_of
from actors.steps.open_run.flowing.part_rules import FlowPartRules
from actors.steps.open_run.flowing.phases import FlowWorkPhase
from actors.steps.open_run.wire.messages import PassLog
from actors.steps.shared import effects, verdict
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from sharding.plan.steering import Change
from tests.effort import by_effort
from tests.worlds.runtime.faults import begin
from tests.worlds.strangers import forgeries, seeds, sybil
from tests.worlds.strangers.audit import OpenAudit
from tests.worlds.strangers.world import OpenWorld
from tests.worlds.trace import Violation

pytestmark = pytest.mark.slow


def small_world(tmp_path, garbage=range(0), interval=1, *, flowing=False, **train):
    spec = seeds.open_spec(2, 1, str(tmp_path), interval=interval, flowing=flowing, holders=2 * flowing)
    world = OpenWorld(0, replace(spec, train=replace(spec.train, **train)), Quality(0.02, 0.0), 0.4, garbage)
    world.audit = OpenAudit(world)
    world.until(lambda: 1 in world.invariants.decisions, 120)
    return world


def joined(world, count):
    homes = [world.contribute(f"c{number}", wish=1) for number in range(count)]
    world.until(lambda: world.decision.view.peers >= {home.peer for home in homes}, 300, "the contributors")
    return homes


def finish(world):
    world.until(lambda: world.decision.finished, 3000, "the end of the run")
    world.audit.finish()
    world.check()


@pytest.mark.parametrize("seed", range(by_effort(quick=1, usual=1, long=200)))
def test_a_drawn_open_run_keeps_its_promises(seed):
    assert seeds.one(seed).keys() & sybil.LEAVING


def test_founders_who_all_restart_before_the_first_checkpoint_return_to_their_snapshots():
    assert "restart-all" in seeds.one(7_200_114, kind=(False, 0), has_bug=False)


def test_a_founder_that_has_missed_decisions_may_get_their_roster_from_a_stranger():
    assert seeds.one(97_106, has_links=False, has_bug=False).keys() & sybil.LEAVING


def test_a_restarted_founder_that_gets_only_a_validation_says_that_it_sits_the_round_out():
    assert {"stall", "restart-all"} <= seeds.one(108_219, has_bug=False).keys()


def test_a_member_that_wakes_while_the_run_waits_for_holders_returns_after_the_rollback(tmp_path):
    with small_world(tmp_path, interval=3, flowing=True) as world:
        sleeper, *_ = joined(world, 3)
        while world.decision.step < 15:
            world.kernel.run(world.now + 0.01)
        world.pause(sleeper, 30.0)
        for founder in ("s0r0", "s0h0", "s0h1"):  # before they have stored that round
            begin(world, WorldFault(world.now, "kill-machine", (founder,), 60.0))
        world.run(45.0)
        assert sleeper.up and not world.decision.rollbacks
        finish(world)
        assert world.decision.rollbacks
        records = [one.record for one in world.invariants.decisions.values() if one.record and one.rollbacks]
        assert any(record.work.get(sleeper.participant.context.me.name) for record in records)


def test_a_run_that_has_lost_one_of_its_two_voters_for_good_goes_on_when_the_owner_removes_it():
    assert "the owner has removed a voter" in seeds.one(108_396, has_bug=False)


def test_a_run_that_loses_one_holder_before_the_other_has_its_state_again_goes_on_later():
    assert {"holder_reboots", "leader_reboots"} <= seeds.one(108_496, has_bug=False).keys()


def test_wrong_sums_are_found_although_the_drawn_chunk_is_all_zeros():
    assert {"wrong_sums", "the message SumsRefused"} <= seeds.one(8_291_516).keys()


def test_a_round_that_most_cards_sit_out_does_not_try_its_validation_on_one_stalled_home_after_the_other():
    assert "stall" in seeds.one(4_546_726)


def test_a_round_in_which_all_homes_stall_leaves_its_validation_to_the_next():
    assert "stall" in seeds.one(1_604_003)


def test_a_holder_that_returns_while_the_leader_doubts_its_link_is_admitted_by_the_next_decision():
    assert {"vanish", "a holder was lost while it passed sums on"} <= seeds.one(4_546_728).keys()


def test_a_majority_of_contributors_gets_no_vote_no_reserved_stage_and_no_conviction(tmp_path):
    with small_world(tmp_path, steps=14) as world:
        homes = joined(world, 4)
        assert {home.participant.stage for home in homes} == {0}
        assert {one.name for one in world.decision.view.voting} == {"s0r0", "s1r0"}
        for attack in (sybil.accuse, sybil.vote, sybil.steal, sybil.abort):
            attack(world, homes[:3])
            world.run(3)
        finish(world)
        assert not world.decision.rollbacks


def test_the_audit_notices_if_contributors_could_convict(tmp_path, monkeypatch):
    monkeypatch.setattr(verdict, "may_convict", lambda *_: True)
    with small_world(tmp_path) as world, pytest.raises(Violation, match="honest_convictions"):
        sybil.accuse(world, joined(world, 3))
        world.run(60)


def test_a_contributor_that_cheats_is_convicted_with_a_founders_word(tmp_path):
    with small_world(tmp_path, max_spike_rollbacks=0) as world:
        world.watch = lambda home, effect: None
        world.invariants._checks_values = False
        cheat, *_ = joined(world, 3)
        cheat.inside(cheat.runtime.shards.execute, effects.Cheat("flip"))
        world.until(lambda: world.decision.convicted, 300, "the conviction")
        assert world.decision.convicted == (cheat.peer,)
        (evidence,) = next(one.evidence for one in world.invariants.decisions.values() if one.evidence)
        assert world.named("s0r0").peer in {one.twin for one in evidence.twins}


def test_contributors_cannot_declare_founders_dead(tmp_path):
    with small_world(tmp_path) as world:
        sybil.defame(world, joined(world, 2))
        world.run(10)
        for home in world.founders:
            assert home.runtime.gossip.core._context.refused["doubted"]
            assert not [event for _, event in home.runtime.log.events if " is dead" in event.detail]
            assert len(home.runtime.gossip.core.live) == 3


@pytest.mark.parametrize("interval", [1, 3])
def test_a_contributor_whose_values_are_not_finite_does_not_end_the_run(tmp_path, interval):
    with small_world(tmp_path, steps=12, interval=interval) as world:
        (home,) = joined(world, 1)
        engine = home.shards.engine
        forward = engine.forward
        engine.forward = lambda *given: tuple(one * np.float32("nan") for one in forward(*given))
        finish(world)
        assert not world.decision.rollbacks
        assert all(math.isfinite(world.invariants.steps[step].loss) for step in range(12))


@pytest.mark.parametrize("attack", [sybil.stall, sybil.freeze, sybil.vanish])
def test_contributors_that_all_stop_cost_no_step(tmp_path, attack):
    with small_world(tmp_path, steps=10) as world:
        attack(world, joined(world, 3))
        finish(world)
        assert not world.decision.rollbacks


def test_contributors_that_withhold_a_stage_from_its_founder_cost_the_steps_since_the_checkpoint(tmp_path):
    with small_world(tmp_path, steps=12, local_snapshot_interval=0) as world:
        homes = joined(world, 2)
        world.until(lambda: world.decision.step >= 8, 300)
        for home in homes:
            execute = home.runtime.shards.execute
            home.runtime.shards.execute = lambda one, do=execute: isinstance(one, effects.ExportState) or do(one)
        world.crash(founder := world.named("s0r0"))
        world.run(5)
        world.restart(founder)
        finish(world)
        assert [commit for _, commit in world.decision.rollbacks] == [6]


def test_a_ticket_from_before_a_resume_gets_no_stage(tmp_path):
    with small_world(tmp_path) as world:
        world.may_end = True
        old, new = (world.contribute(f"door_Ada-{timeline}-0000") for timeline in (7, 0))
        world.until(lambda: new.peer in world.decision.view.peers, 300)
        assert old.peer not in world.decision.assignments
        assert old.gone or "before the run was resumed" in old.runtime.failure


def test_spikes_are_skipped_only_as_often_as_allowed(tmp_path):
    with small_world(tmp_path, range(12 * 20, 12 * 40), max_spike_rollbacks=1) as world:
        finish(world)
        assert world.decision.changes == (Change(18, skipped=3 * 12),)
        assert world.invariants.steps[18].loss > 2 * world.invariants.steps[17].loss


def test_the_oracle_notices_a_part_that_is_not_clipped(tmp_path, monkeypatch):
    monkeypatch.setattr(clipping, "typical_size", lambda *_: math.inf)
    with small_world(tmp_path, interval=3, flowing=True) as world, pytest.raises(Violation, match="clipped mean"):
        world.spoil_parts(joined(world, 2)[0], -1.5)
        world.run(30)


def test_a_validation_loss_that_the_leader_has_missed_is_told_again(tmp_path, monkeypatch):
    """As in seed 4, where it came during the vote on a newcomer, and all waited for its deadline."""
    missed = []
    returned = FlowWorkPhase.microbatch_returned

    def miss_the_first(phase, sender, message):
        if missed or message.purpose is Purpose.TRAIN or sender != message.route.replicas[-1]:
            return returned(phase, sender, message)
        missed.append(world.contribute("c0"))
        return phase.name

    monkeypatch.setattr(FlowWorkPhase, "microbatch_returned", miss_the_first)
    with small_world(tmp_path, interval=3, flowing=True) as world:
        world.until(lambda: 0 in world.invariants.steps, 300)
        assert missed and world.invariants.steps[0].validation_loss is not None
        assert not world.invariants.notes["late"]


def test_contributors_cannot_forge_the_last_validation_loss(tmp_path):
    """It is computed in an exact step, whose origins report the losses."""
    with small_world(tmp_path, interval=3, flowing=True, steps=12) as world:
        homes = joined(world, 3)

        def forge():
            for participant in (home.participant for home in homes if home.participant is not None):
                if participant.context.step == 12:
                    for to, message in forgeries.forged_done(participant, world.kernel.rng):
                        forged.append(message)
                        participant.context.send(to, message)
            if not world.decision.finished:
                world.kernel.after(0.01, forge)

        forged = []
        forge()
        finish(world)
        assert forged and world.invariants.steps[12].validation_loss < 10


def test_a_contributor_that_reports_an_absurdly_low_speed_stops_nothing(tmp_path):
    with small_world(tmp_path, interval=3, flowing=True, steps=18) as world:
        liar, _ = joined(world, 2)

        def lie(effect):
            if isinstance(effect, effects.Send) and hasattr(effect.message, "tokens_per_s"):
                lies.append(effect.message)
                return replace(effect, message=replace(effect.message, tokens_per_s=5e-324))
            return effect

        lies = []
        liar.changes = lie
        finish(world)
        assert lies


def test_a_slice_from_outside_the_average_is_ignored(tmp_path):
    with small_world(tmp_path, interval=3, flowing=True, steps=12) as world:
        joined(world, 2)
        takes = FlowPartRules.takes

        def with_outsider(rules, peer, message, *values):
            taken.append(takes(rules, "outsider", replace(message, part=PartSize(1, 1.0)), *values))
            return takes(rules, peer, message, *values)

        taken = []
        with patch.object(FlowPartRules, "takes", with_outsider):
            finish(world)
        assert taken and not any(taken)


def test_a_contributor_cannot_claim_a_microbatch_that_has_never_reached_the_founder_after_it(tmp_path):
    with small_world(tmp_path, interval=3, flowing=True) as world:
        (stranger,) = joined(world, 1)
        founder = world.named("s1r0")
        ledger = RoundLedger(founder.participant.context)
        ledger.routes = dict.fromkeys((0, 1), (stranger.peer, founder.peer))
        both = PassLog(0, (0, 0, 0), (1, 0), 0, (0, 1), (0, 1), (), 4, 0, is_cold=False, is_closed=True)
        first = replace(both, forwards=(0,), counted=(0,), total=2)
        ledger.add_log(stranger.peer, both)
        ledger.add_log(founder.peer, replace(first, is_closed=False))
        assert not ledger.false_claimants(2)
        ledger.add_log(founder.peer, first)
        assert ledger.false_claimants(2) == [stranger.peer]


def test_a_route_through_a_member_that_has_left_convicts_nobody_and_gives_no_trace(tmp_path):
    with small_world(tmp_path, interval=3, flowing=True) as world:
        (stranger,) = joined(world, 1)
        context = world.named("s1r0").participant.context
        ledger = RoundLedger(context)
        ledger.routes = {0: (stranger.peer, "departed")}
        log = PassLog(0, (0, 0, 0), (1, 0), 0, (0,), (0,), (), 2, 0, is_cold=False, is_closed=True)
        ledger.add_log(stranger.peer, log)
        assert not ledger.false_claimants(1)
        assert trace_of(ledger, context.setup, 1, {stranger.peer: (0,)}, ()) is None


def test_a_contributor_with_a_thin_uplink_is_left_out_and_works_again_when_it_has_recovered(tmp_path):
    with small_world(tmp_path, interval=3, flowing=True) as world:
        thin, *_ = joined(world, 3)

        def has_worked():
            return world.decision.record is not None and bool(world.decision.record.work.get(thin.name))

        def has_a_part():
            plan = thin.participant.context.plan
            return plan.flow is not None and plan.first // world.spec.train.num_microbatches == 1

        world.until(has_worked, 60)
        world.until(has_a_part, 30)
        world.network.throttle(thin.peer, 100.0, world.now + 30)
        world.until(lambda: any(event.kind == "left-out" for _, event in thin.runtime.log.events), 30)
        world.until(lambda: not has_worked(), 30)
        world.until(has_worked, 90)
