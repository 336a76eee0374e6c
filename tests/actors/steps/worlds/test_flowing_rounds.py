"""Flowing rounds in virtual time. Each world also checks the rules that `flow_seeds.py` names."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.round_trace import Timing
from actors.steps.open_run.flowing.phases import FlowWorkPhase
from actors.steps.open_run.wire.messages import PassLog
from actors.steps.pipeline.messages import Forward, MicrobatchDone, NotFiniteReceived
from actors.steps.shared import effects, events
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.shard_jobs import Purpose
from orchestrator.testing.faults import WorldFault
from sharding.config import AveragingConfig
from tests.effort import some_seeds
from tests.worlds.steps import flow_seeds
from tests.worlds.steps.flow_seeds import FlowWorld
from tests.worlds.steps.open_world import OpenStepWorld

SIZE = 12
INTERVAL = 6


class Homes(FlowWorld):
    """Four contributors have the first stage, and two founders the last. `change` rewrites what `home` sends."""

    def __init__(self, contributors=4, founders=(0, 2), **changes):
        self.change = lambda send: send
        self.home = None
        self.owners = set()
        """The members that have sent sums in the last round."""
        settings = {
            "averaging": AveragingConfig(INTERVAL, growth=0, flowing=True),
            "num_microbatches": SIZE,
            "validate_every": 0,
            "snapshot_interval": 1,
            "compute_s": 0.2,
            "meddle": self._meddled,
        }
        super().__init__(1, founders, **settings | changes)
        self.until(lambda: all(node.core.started for node in self.up()))
        self.contribute(contributors)
        self.next_round()
        self.owners.clear()
        self.clean = self.next_round()
        self.said.clear()
        self.home = self.named("c0") if contributors else None

    def _meddled(self, name, effect):
        if isinstance(effect, effects.Send):
            if getattr(effect.message, "phase", None) is AllReducePhase.GATHER:
                self.owners.add(name)
            if self.home and name == self.home.name:
                effect = self.change(effect)
        return [effect] if effect else []

    def choose_an_owner(self):
        """Let `home` be a contributor that adds chunks, and return its name. This short average has too few for all."""
        self.home = next(node for node in self.contributors if node.name in self.owners)
        return self.home.name

    def to_middle(self):
        self.run(self.clean.work_seconds / 2)

    def told(self, kind, name=None):
        return [text for _, who, said, text in self.said if said == kind and name in (None, who)]


def workers(record):
    return {name for name, indices in record.work.items() if indices}


@pytest.mark.slow
def test_a_clean_round_counts_everything_and_its_steps_overlap():
    record = Homes().clean
    assert (record.tokens, record.dropped_tokens) == (4 * SIZE * INTERVAL, 0)
    assert workers(record) == {"c0", "c1", "c2", "c3", "s1r0", "s1r1"}
    assert {"s0h0", "s0h1"} <= record.hashes.keys()
    early = record.local_steps.trace.timing_table() & Timing.FORWARD_EARLY
    assert early[:, SIZE:].any()
    assert not early[:, :SIZE].any()


@pytest.mark.parametrize("fault", ["kill", "freeze", "freeze-shard", "kill-shard"])
@pytest.mark.slow
def test_a_lost_home_costs_its_own_work_and_the_record_says_how_much(fault):
    world = Homes()
    world.to_middle()
    world.fault(fault, world.home, 1000.0)
    record = world.next_round()
    assert workers(record) == workers(world.clean) - {"c0"}
    assert record.tokens == 4 * sum(map(len, record.work.values())) // 2
    assert 0 < record.dropped_tokens == world.clean.tokens - record.tokens < record.tokens / 3
    assert sum(step.dropped_tokens for step in record.single_steps()) == record.dropped_tokens
    assert record.local_steps.trace.uncredited.work["c0"]
    assert not world.told("rerouted") + world.told("paused")


@pytest.mark.slow
def test_a_home_that_wakes_up_brings_no_old_work_in():
    world = Homes(compute_s=0.6)
    world.run(5.0)
    world.fault("freeze", world.home, 9.0)
    record = world.next_round()
    assert world.home.core.is_admitted
    assert "c0" not in workers(record)
    assert "c0" in workers(world.next_round())


@pytest.mark.slow
def test_a_round_keeps_its_trace_when_a_home_that_has_lost_its_seat_returns_before_its_end():
    world = Homes(compute_s=2.0)
    core = world.home.core
    world.run(15.0)
    # Nobody listens to a machine without a seat.
    world.change = lambda send: None if isinstance(send.message, PassLog) and not core.is_admitted else send
    world.fault("freeze", world.home, 20.0)
    record = world.next_round()
    assert world.home.core.is_admitted and "c0" not in workers(record)
    assert record.local_steps.trace.uncredited.work["c0"]


@pytest.mark.slow
def test_a_new_leader_gives_up_lost_microbatches_by_the_pace_of_the_last_round():
    world = Homes(founders=(0, 3))
    world.to_middle()
    world.change = lambda send: None if isinstance(send.message, Forward) else send
    world.run(world.setup.heartbeat_s)
    world.change = lambda send: send
    world.fault("kill", world.leader, 1000.0)
    began_at = world.now
    assert world.next_round().dropped_tokens
    assert world.now - began_at < world.clean.seconds + 2 * world.setup.min_timeout_s


@pytest.mark.slow
def test_a_home_that_slows_down_gets_less_work_within_the_round_and_more_again_later():
    world = Homes()
    world.fault("slow", world.home, 1.5 * world.clean.seconds, 10.0)
    later_steps = world.next_round().single_steps()[3:]
    assert sum(len(step.counted.get("c0", ())) for step in later_steps) <= 3
    *_, record = (world.next_round() for _ in range(4))
    assert len(record.work["c0"]) > len(world.clean.work["c0"]) / 2


@pytest.mark.slow
def test_holders_stand_in_for_a_stages_only_home_that_passes_nothing_on():
    world = Homes(contributors=1)
    world.change = lambda send: None if isinstance(send.message, Forward) else send
    world.next_round()
    assert "do not come back" in world.told("left-out", "c0")[0]
    assert world.next_round().dropped_tokens == 0


@pytest.mark.parametrize("phase", [AllReducePhase.SCATTER, AllReducePhase.GATHER])
@pytest.mark.slow
def test_who_misses_the_average_is_left_out_and_told_and_works_again(phase):
    world = Homes()
    owner = world.choose_an_owner()
    world.change = lambda send: None if getattr(send.message, "phase", None) is phase else send
    assert workers(world.next_round()) == workers(world.clean) - {owner}
    assert "deadline of the average" in world.told("left-out", owner)[0]
    world.change = lambda send: send
    assert [owner in workers(world.next_round()) for _ in range(2)] == [False, True]


@pytest.mark.parametrize("contributors", [1, 4])
@pytest.mark.slow
def test_founders_refuse_absurd_sums_of_an_owner(contributors):
    world = Homes(contributors, gradient_layouts=())
    owner = world.choose_an_owner()

    def inflated(send):
        return replace(send, payload=(send.payload[0] * 1e6,)) if isinstance(send.message, GradientSlice) else send

    world.change = inflated
    record = world.next_round()
    assert workers(record) == workers(world.clean) - {owner}
    assert record.grad_norm < 2 * world.clean.grad_norm


def test_holders_add_chunks_and_one_that_withholds_its_sums_costs_no_home_its_work():
    class Withholding(Homes):
        is_silent = False
        sums = 0

        def _meddled(self, name, effect):
            is_sum = isinstance(effect, effects.Send) and isinstance(effect.message, GradientSlice) and name == "s0h0"
            self.sums += is_sum
            return [] if is_sum and self.is_silent else [effect]

    world = Withholding()
    assert world.sums
    world.is_silent = True
    record = world.next_round()
    assert workers(record) == workers(world.clean)
    assert not record.dropped_tokens
    assert not world.told("left-out")


@pytest.mark.parametrize("in_average", [False, True])
@pytest.mark.parametrize("victim", ["leader", "s0h0", "s0h1"])
@pytest.mark.slow
def test_a_founder_may_be_off_without_a_pause_or_the_loss_of_the_homes_work(victim, in_average):
    world = Homes()
    world.until(lambda: world.is_averaging or not in_average)
    if not in_average:
        world.to_middle()
    node = world.leader if victim == "leader" else world.named(victim)
    world.fault("kill", node)
    record = world.next_round()
    assert record.commit - record.step == INTERVAL
    assert workers(record) >= workers(world.clean) - {node.name}
    assert record.local_steps.trace is not None
    assert not world.told("paused") + world.told("round-reopened")


@pytest.mark.parametrize("seconds", [15.0, 1000.0])
@pytest.mark.slow
def test_slow_holders_do_not_finish_a_round_whose_homes_are_all_cut_off(seconds):
    world = Homes()
    for name in ("s0h0", "s0h1"):
        world.fault("slow", world.named(name), 1e6, 30.0)
    world.run(world.clean.work_seconds / 4)
    world.begin(WorldFault(world.now, "partition", ("c0", "c1", "c2", "c3"), seconds))
    assert len(world.next_round().work.get("s0h0", ())) < SIZE
    if seconds < 1000:
        assert workers(world.next_round()) == workers(world.clean)


def test_an_origin_cannot_forge_a_loss():
    world = Homes(validate_every=1)

    def forged(send):
        if isinstance(send.message, PassLog):
            return replace(send, message=replace(send.message, losses=(99.0,) * len(send.message.counted)))
        if isinstance(send.message, MicrobatchDone):
            return replace(send, message=replace(send.message, loss=99.0))
        return send

    world.change = forged
    record = world.next_round()
    assert "c0" in workers(record)
    assert record.local_steps.losses == ((SIZE - 1) / 2,) * INTERVAL  # the exact model's loss is the index
    assert record.validation_loss == 0.5


@pytest.mark.slow
def test_a_home_that_claims_the_work_of_others_loses_its_own():
    world = Homes()

    def greedy(send):
        is_log = isinstance(send.message, PassLog)
        return replace(send, message=replace(send.message, counted=tuple(range(SIZE * INTERVAL)))) if is_log else send

    world.change = greedy
    assert workers(world.next_round()) == workers(world.clean) - {"c0"}


def test_a_home_that_blames_its_neighbours_for_nans_is_out_itself():
    world = Homes()

    def accusing(send):
        if not isinstance(done := send.message, MicrobatchDone):
            return send
        accusation = NotFiniteReceived(done.step_id, done.index, done.route.replicas[1], Purpose.TRAIN, done.index)
        return replace(send, message=accusation)

    world.change = accusing
    assert workers(world.next_round()) == workers(world.clean) - {"c0"}
    assert "not finite" in world.told("left-out", "c0")[0]


@pytest.mark.slow
def test_a_conviction_does_not_begin_the_round_again():
    world = Homes(consensus=ConsensusConfig(check_share=0.5), liar="c0")
    world.perform(world.home, effects.Cheat("flip"))
    world.until(lambda: world.leader.core.context.checks.evidence or world.leader.core.context.decision.convicted)
    opening = world.leader.core.context.plan.flow.opening
    world.run(1.0)
    assert world.leader.core.context.decision.convicted == (world.home.peer,)
    assert world.leader.core.context.plan.flow.opening == opening
    assert workers(world.next_round()) == workers(world.clean) - {"c0"}


def test_a_stop_commits_the_steps_under_way():
    world = Homes(checkpoint_interval=100 * INTERVAL)
    world.run(world.clean.work_seconds / 3)
    for node in set(world.up()) - set(world.contributors):
        world.give(node, events.SaveAndStop("enough"))
    world.run(60.0)
    record = world.rounds[-1][1].record
    assert record.step == world.clean.commit
    assert record.commit - record.step < INTERVAL
    assert (0, record.commit) in world.store.complete


@pytest.mark.slow
def test_a_large_stage_averages_on_a_grid_without_a_silent_home(monkeypatch):
    monkeypatch.setattr("actors.steps.large_mesh.grid.MOST_FLOWING_PARTS", 4)
    world = Homes(contributors=9, max_links=12, few=0)
    world.change = lambda send: None if isinstance(send.message, GradientSlice) else send
    assert workers(world.next_round()) == workers(world.clean) - {"c0"}


@pytest.mark.slow
def test_a_deadline_in_the_tick_of_a_review_plans_nothing_with_a_lost_member(monkeypatch):
    world = Homes(contributors=9, max_links=8)
    timeout = FlowWorkPhase.timeout
    may_plan = []

    def after_a_deadline(phase, timer, text):
        if timer == "changes" and not phase._planner.planned and phase._planner.memory.led.released:
            may_plan.append(phase._may_plan)
            timeout(phase, "deadline", "")
        return timeout(phase, timer, text)

    monkeypatch.setattr(FlowWorkPhase, "timeout", after_a_deadline)
    world.run(1.0)
    world.begin(WorldFault(world.now, "kill", ("c0",), 600.0))
    assert "c0" not in workers(world.next_round())
    assert may_plan and not any(may_plan)


def test_rounds_stay_exact_where_voters_may_lie():
    consensus = ConsensusConfig(liars=1, check_share=0.0)
    assert not OpenStepWorld(1, (2, 2), holders=0, consensus=consensus).next_round().local_steps.flows


@pytest.mark.slow
@pytest.mark.parametrize("seed", some_seeds(12))
def test_seeded_faults(seed):
    assert flow_seeds.one(seed)["ended: all committed"]
