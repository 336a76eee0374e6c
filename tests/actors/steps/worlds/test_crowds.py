"""Unequal homes, wrong sums and a lab that reboots, in flowing rounds in virtual time."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from actors.steps.averaging.messages import AllReducePhase
from actors.steps.consensus.commit_record import StepProfile
from actors.steps.consensus.contributors import MachineName
from actors.steps.open_run.flowing.useful_uplink import MBIT
from actors.steps.open_run.wire.messages import SumTerm
from actors.steps.protocol import StepProtocol
from actors.steps.rounds import replica_round
from actors.steps.shared import effects
from actors.steps.shared.arrays import digest
from actors.steps.shared.reachability import disconnected
from actors.steps.shared.setup import ConsensusConfig
from benchmarks.open.world import OpenRunWorld
from orchestrator.testing.faults import WorldFault
from sharding.config import AveragingConfig
from sharding.train_config import LostStagePolicy
from tests.actors.steps.worlds.small_runs import home, small_run
from tests.actors.steps.worlds.test_flowing_rounds import Homes, workers

pytestmark = pytest.mark.slow


def timed(founders, rates, **sizes):
    """Return a world in which bytes take their time, with homes of these Mbit/s."""
    world = OpenRunWorld(small_run(**sizes), founders=founders)
    world.until(lambda: all(node.core.started for node in world.up()))
    if all(founders):
        world.next_round()
    for rate in rates:
        world.seat(home(rate))
    return world


def after(world, rounds):
    return [world.next_round() for _ in range(rounds)][-1]


def is_phase(send, phase):
    return getattr(send.message, "phase", None) is phase


@pytest.mark.parametrize("factor", [-3.0, 0.0, 1.2, np.nan])
def test_a_member_with_wrong_sums_hears_so_and_adds_no_more(factor):
    world = Homes(gradient_layouts=())
    owner = world.choose_an_owner()
    world.change = lambda send: (
        replace(send, payload=(send.payload[0] * np.float32(factor),))
        if is_phase(send, AllReducePhase.GATHER)
        else send
    )
    assert workers(world.next_round()) == workers(world.clean) - {owner}
    assert "sums of the average wrong" in world.told("left-out", owner)[0]
    world.fault("kill", world.leader)  # its successor remembers
    world.owners.clear()
    assert owner in workers(world.next_round()) - world.owners


@pytest.mark.parametrize("shown", [None, 2.0], ids=["withheld", "forged"])
def test_an_owner_cannot_evade_the_check(shown):
    world = Homes(gradient_layouts=())
    owner = world.choose_an_owner()

    def doubled(send):
        if isinstance(send.message, SumTerm):
            return shown and replace(send, payload=(send.payload[0] * np.float32(shown),))
        return replace(send, payload=(2 * send.payload[0],)) if is_phase(send, AllReducePhase.GATHER) else send

    world.change = doubled
    assert workers(world.next_round()) == workers(world.clean) - {owner}


def test_a_sender_cannot_make_owners_look_wrong():
    world = Homes()
    world.change = lambda send: (
        replace(send, payload=(-send.payload[0],)) if is_phase(send, AllReducePhase.SCATTER) else send
    )
    assert workers(world.next_round()) >= workers(world.clean) - {"c0"}
    assert not any("wrong" in text for text in world.told("left-out"))


def test_sums_are_checked_when_threads_hash_and_keep_their_terms(monkeypatch):
    hashed = []
    monkeypatch.setattr(replica_round, "digest_of", lambda values: hashed.append(values) or digest(values))
    world = Homes(gradient_layouts=(), smallest_offloaded=0)
    assert hashed and workers(world.next_round()) == workers(world.clean)
    owner = world.choose_an_owner()
    world.change = lambda send: (
        replace(send, payload=(2 * send.payload[0],)) if is_phase(send, AllReducePhase.GATHER) else send
    )
    assert workers(world.next_round()) == workers(world.clean) - {owner}


def test_a_stage_with_more_parts_than_links_has_holders_that_add_and_a_trace():
    def with_thin_homes(setup, me, *given, **named):
        rate = 20 * MBIT if me.name[0] == "c" else 0.0
        return StepProtocol(setup, me, *given, **named, profile=lambda: StepProfile(1.0, up_bytes_per_s=rate))

    world = Homes(contributors=6, averaging_links=3, make=with_thin_homes)
    assert world.clean.local_steps.trace is not None
    assert world.owners & {"s0h0", "s0h1"}


def test_routine_checks_swap_no_weights():
    class Watched(Homes):
        swaps = checks = 0

        def _meddled(self, name, effect):
            if isinstance(effect, effects.Recompute):
                self.checks += 1
                self.swaps += effect.common and bool(self.named(name).core._worker.inner_steps)
            return [effect]

    world = Watched(consensus=ConsensusConfig(check_share=0.5))
    assert world.checks > 50 and not world.swaps


@pytest.mark.parametrize("in_average", [False, True])
def test_an_outage_of_the_labs_link_costs_nobody_its_work(in_average):
    world = Homes(max_in_flight=2)
    world.to_middle()
    world.until(lambda: world.is_averaging or not in_average)
    world.begin(WorldFault(world.now, "partition", ("c0", "c1", "c2", "c3"), 30.0))
    record = world.next_round()
    assert workers(record) == workers(world.clean)
    assert record.tokens >= 0.85 * world.clean.tokens
    assert "the lab's link" in world.told("paused")[0]
    assert not world.told("left-out")


def test_the_leader_does_not_wait_for_half_of_the_homes():
    world = Homes(contributors=6)
    for node in world.contributors[:3]:
        world.fault("freeze", node, 1000.0)
    assert len(workers(world.next_round())) == 5
    assert not world.told("paused")


def holders_off(seconds, wait_s=3.0):
    world = Homes(checkpoint_interval=1000, on_stage_lost=LostStagePolicy.ROLLBACK, founders=(0, 3))
    world.run(wait_s)
    for name in ("s0h0", "s0h1"):
        world.fault("kill", world.named(name), seconds)
    return world


def test_holders_that_reboot_cost_no_step():
    world = holders_off(100.0)
    record = world.next_round()
    assert (record.step, record.era) == (world.clean.commit, 0)
    assert workers(record) == workers(world.clean)


def test_holders_that_go_off_before_their_snapshots_are_written_cost_one_round():
    world = holders_off(100.0, wait_s=0.0)
    assert world.next_round().step == world.clean.step


def test_a_card_replaces_a_holder_that_stays_away():
    world = Homes(founders=(0, 3), moves=True, compute_s=1.0)
    world.fault("kill", world.named("s0h0"))
    world.run(100.0)
    assert not world.told("moves")
    world.run(150.0)
    founders = [node.name for node in world.up() if node.core.stage == 0 and node not in world.contributors]
    assert len(founders) == 2


def test_a_first_home_that_would_slow_the_run_down_stands_by_and_hears_what_it_needs():
    alone = timed([1, 1], [])
    after(alone, 2)
    world = timed([1, 1], [50])
    record = after(world, 3)
    assert not record.work.get("c0")
    assert dict(record.standing_by) == {"c0": pytest.approx(50 * MBIT, rel=0.1)}
    assert world.speed() >= 0.99 * alone.speed()
    (told,) = (text for _, name, kind, text in world.said if (name, kind) == ("c0", "left-out"))
    assert "50 Mbit/s, and needs 150" in told
    world.site("c0").up.rate = 1000 * MBIT
    assert after(world, 5).work["c0"]


def test_a_slow_home_that_helps_keeps_its_work_among_fast_ones():
    world = timed([0, 4], [10, 200, 200, 200], microbatch_s=(80.0, 40.0))
    after(world, 2)  # nobody waits for an uplink that is not measured yet
    world.said.clear()
    assert all(world.next_round().work["c0"] for _ in range(3))
    assert not [text for _, _, kind, text in world.said if kind == "left-out"]


def test_a_stage_whose_memory_limits_the_work_in_flight_gets_homes_although_it_is_fast():
    sizes = {"part": 1e6, "max_in_flight": 4}
    world = timed([1, 1, 3], [200] * 4, microbatch_s=(0.1, 2.0, 2.0), **sizes)
    world.next_round()
    assert len(world.contributors_of(0)) >= 2


def test_a_large_stage_without_cards_commits_what_it_has_and_waits_for_one():
    world = Homes(large_stages=frozenset({0}))
    world.to_middle()
    for node in world.contributors:
        world.fault("kill", node)
    assert workers(world.next_round()) == {"s1r0", "s1r1"}
    world.run(30.0)
    assert "has no GPU" in world.told("paused")[-1]
    world.contribute(1)
    assert workers(world.next_round()) == {"c4", "s1r0", "s1r1"}


def test_a_card_of_the_lab_comes_to_such_a_stage():
    world = Homes(large_stages=frozenset({0}), founders=(0, 3), moves=True)
    for node in world.contributors:
        world.fault("kill", node)
    assert workers(after(world, 3)) == {"s1r0", "s1r1", "s1r2"}


def performed(world, kind, monkeypatch):
    """Return the list to which each such effect is added from now on, with its member's name."""
    found = []
    perform = world.perform

    def noting(node, effect):
        if isinstance(effect, kind):
            found.append((node.name, effect))
        perform(node, effect)

    monkeypatch.setattr(world, "perform", noting)
    return found


def test_only_one_holder_writes_a_state_for_a_download_that_outlasts_its_round(monkeypatch):
    world = timed([0, 2], [200] * 3, state=1.5e10, state_chunks=200, part=1e6)
    world.until(lambda: {"c0", "c1", "c2"} <= world.worked_at.keys(), 2000.0)
    world.next_round()
    exports = performed(world, effects.ExportState, monkeypatch)
    world.seat(home(20))
    world.until(lambda: "c3" in world.worked_at, 2000.0)
    assert {name for name, export in exports if export.is_live} > {"s0h0", "s0h1"}
    assert [name for name, export in exports if not export.is_live] in (["s0h0"], ["s0h1"])


def test_a_slow_upload_of_a_checkpoint_is_not_begun_again(monkeypatch):
    world = timed([0, 2], [200] * 2, microbatch_s=(80.0, 80.0), checkpoint_interval=8)
    world.storage.stage_s = 2 * 14 * 60.0
    parts = performed(world, effects.SavePart, monkeypatch)
    world.until(lambda: world.store.complete, 20_000.0)
    assert sorted((name, part.moments) for name, part in parts) == [
        ("s0h0", False),
        ("s0h1", False),
        ("s1r0", True),
        ("s1r1", True),
    ]


def test_homes_without_the_corpus_do_not_give_way_to_a_holder_that_has_just_died():
    founders = ["dead", "holder", "card"]
    unreachable = dict.fromkeys(founders, ()) | {"ada": ["dead"], "bo": ["dead"]}
    assert disconnected([["dead", "holder", "ada", "bo"], ["card"]], unreachable, founders, founders=founders) == {
        "dead"
    }


def test_a_home_that_was_slow_once_gets_work_also_in_rounds_of_a_single_plan():
    world = Homes(
        contributors=2, num_microbatches=3, max_in_flight=32, averaging=AveragingConfig(2, growth=0, flowing=True)
    )
    world.fault("slow", world.home, 6.0, 8.0)
    world.run(20.0)
    assert all("c0" in workers(world.next_round()) for _ in range(3))


def test_a_new_leader_knows_who_stands_by():
    world = timed([3, 3], [5])
    world.run(after(world, 3).work_seconds / 2)
    world.fault("kill", world.leader)
    record = world.next_round()
    assert "c0" in dict(record.standing_by) and not record.work.get("c0")


def test_the_leader_does_not_wait_for_the_cards_of_one_person(monkeypatch):
    monkeypatch.setattr(MachineName, "parse", lambda name: MachineName("door", "Ada", 0, name))
    world = Homes()
    for node in world.contributors:
        world.fault("freeze", node, 1000.0)
    world.next_round()
    assert not world.told("paused")


def test_a_newcomer_that_has_only_listened_does_not_count_as_fast():
    world = timed([0, 2], [200] * 3)
    after(world, 2)
    world.until(lambda: world.leader.core.context.plan.flow is not None)
    world.until(lambda: world.leader.core.context.plan.flow.released == 48)
    world.seat(home(20))
    world.fault("freeze", world.named("s1r1"), 5.0)  # the round waits until the newcomer has its stage
    record = world.next_round()
    assert "c3" in record.profiles
    assert not record.work.get("c3")
    assert not world.leader.core.context.speeds.has_uplink(world.named("c3").peer)
