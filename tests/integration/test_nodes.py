"""A driver keeps its run training while Ray's nodes come and go, in virtual time. See `nodes_world.py`."""

from __future__ import annotations

import pytest

from actors.interface.node_loss import LEASE_S
from actors.interface.spec import MIN_TIMEOUT_S
from actors.participant.preemption import CLOUDS, POLL_INTERVAL_S
from orchestrator.run.elastic import recovery
from tests.effort import by_effort
from tests.integration import nodes_world
from tests.integration.nodes_world import Happening, HeadLink, NodesWorld
from tests.worlds.trace import Violation

pytestmark = pytest.mark.slow


def steps_repeated(world):
    decisions = world.world.invariants.decisions
    return sum(step - commit for step, commit in decisions[max(decisions)].rollbacks)


def names(outcome):
    return [type(event).__name__ for event in outcome.events]


@pytest.mark.parametrize(
    "seed", sorted({62, 5018, 5159, 7034, 7037, 9073, *range(by_effort(quick=2, usual=10, long=200))})
)
def test_drawn_events_never_fork_a_run_and_it_finishes(seed):
    nodes_world.one(seed)


def test_newcomers_fill_all_stages_up_to_the_limit(tmp_path):
    outcome = NodesWorld(1, tmp_path, 2, 1, max_replicas=2).play([Happening(at, "add") for at in (1, 2, 3, 4)])
    assert (outcome.members, outcome.restarts) == ([0, 0, 1, 1], [])


def test_one_of_two_replicas_goes_on_before_ray_has_noticed_the_death(tmp_path):
    outcome = NodesWorld(2, tmp_path, 1, 2).play([Happening(5, "kill", (0,)), Happening(6, "add")])
    assert names(outcome) == ["GoingOnWithout", "ParticipantSilent", "NodeLost"]
    assert (outcome.members, outcome.restarts) == ([0, 0], [])


def test_the_loss_of_a_node_with_half_of_the_voters_needs_no_restart(tmp_path):
    outcome = NodesWorld(3, tmp_path, 2, 2, slots=2).play([Happening(5, "kill", (0,))])
    assert names(outcome) == ["GoingOnWithout", "ParticipantSilent", "ParticipantSilent", "NodeLost"]
    assert (outcome.members, outcome.restarts) == ([0, 1], [])


@pytest.mark.parametrize(("kind", "is_given_up"), [("freeze", True), ("cut-head", False), ("cut-mesh", False)])
def test_a_short_silence_ends_a_membership_only_if_peers_and_driver_both_miss_the_node(tmp_path, kind, is_given_up):
    world = NodesWorld(8, tmp_path, 1, 3, steps=15)
    world.play([Happening(2, kind, (0,), 3.5)])
    assert (max(decision.view_number for decision in world.world.invariants.decisions.values()) > 1) is is_given_up


def test_a_replaced_participant_that_returns_is_one_too_many(tmp_path):
    world = NodesWorld(4, tmp_path, 1, 3, steps=90, nodes=4)
    world.nodes[0].verdict_s = 60.0
    outcome = world.play([Happening(2, "freeze", (0,), 25.0)])
    assert (outcome.members, outcome.restarts) == ([0, 0, 0], [])
    assert len(world.started) == 4


def processes(world):
    return {name: one.home.runtime for name, one in world.started.items() if one.home.runtime is not None}


def rollbacks(world):
    decisions = world.world.invariants.decisions
    return decisions[max(decisions)].rollbacks


@pytest.mark.parametrize("kind", ["kill", "freeze", "cut"])
@pytest.mark.parametrize(("stages", "replicas", "lost"), [(1, 3, (0, 1)), (2, 3, (0, 1, 3, 4)), (1, 12, range(1, 12))])
def test_the_survivors_of_a_lost_majority_go_on_in_place(tmp_path, kind, stages, replicas, lost):
    world = NodesWorld(5, tmp_path, stages, replicas, steps=20)
    while world.reached < 3:
        world.tick()
    before = processes(world)
    outcome = world.play([Happening(0, kind, tuple(lost), 500.0)])
    assert (outcome.restarts, rollbacks(world)) == ([], ())
    survivors = {name: runtime for name, runtime in processes(world).items() if runtime.phase() == "finished"}
    assert len(survivors) == stages * replicas - len(lost)
    assert survivors.items() <= before.items()


def test_the_survivors_do_not_wait_for_rays_verdict_or_for_a_lease(tmp_path):
    world = NodesWorld(5, tmp_path, 1, 5, compute_s=0.05, steps=200)
    while world.reached < 3:
        world.tick()
    world.happen(Happening(0, "kill", (0, 1, 2)))
    commit = world.reached
    while world.reached < commit + 3:
        world.tick()
    assert not any(node.is_dead for node in world.nodes)
    assert world.now - world.nodes[0].seen_at < LEASE_S / 2
    world.world.close()


def test_a_majority_that_is_cut_off_would_fork_the_run_if_it_had_a_head_of_its_own(tmp_path):
    world = NodesWorld(5, tmp_path, 1, 3, steps=80)
    for one in list(world.started.values())[:2]:
        one.home.head = HeadLink({}, lambda: True)
    with pytest.raises(Violation, match="another decision for slot"):
        world.play([Happening(3, "cut", (0, 1), 500.0)])


def test_an_undisturbed_run_leaves_the_head_alone(tmp_path):
    world = NodesWorld(5, tmp_path, 2, 2, steps=10)
    world.play([])
    assert world.head_values == {}


def test_of_two_halves_that_both_reach_the_head_one_goes_on(tmp_path):
    outcome = NodesWorld(5, tmp_path, 1, 4, steps=20).play([Happening(3, "cut-mesh", (0, 1), 5000.0)])
    assert outcome.restarts == []
    assert "GoingOnWithout" in names(outcome)


def test_without_leases_participants_that_are_cut_off_would_train_beside_their_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(nodes_world, "LEASE_S", 10 * recovery.FENCE_S)
    world = NodesWorld(5, tmp_path, 1, 2, steps=200, compute_s=1.0)
    for node in world.nodes:
        node.verdict_s = 10.0
    with pytest.raises(Violation, match="has forked"):
        world.play([Happening(1, "cut", (0, 1), 500.0), Happening(4, "add")])


def test_a_drained_only_replica_hands_its_stage_to_a_new_node(tmp_path):
    outcome = NodesWorld(6, tmp_path, 2, 1).play([Happening(5, "drain", (1,), 120.0), Happening(10, "add")])
    assert (outcome.members, outcome.restarts) == ([0, 1], [])


def test_without_room_a_drained_stage_is_saved_and_the_run_goes_on_smaller(tmp_path):
    outcome = NodesWorld(7, tmp_path, 1, 2, nodes=2).play([Happening(3, "drain", (0, 1), 30.0), Happening(90, "add")])
    assert (outcome.members, [lost for _, lost in outcome.restarts]) == ([0], [0])


@pytest.mark.parametrize("second", [3, 15, 24, 32])
def test_a_warning_that_is_shorter_than_a_step_loses_none(tmp_path, second):
    world = NodesWorld(1, tmp_path, 2, 1, steps=4, nodes=3, compute_s=6.0)
    outcome = world.play([Happening(second, "drain", (1,), 30.0)])
    assert (outcome.restarts, steps_repeated(world)) == ([], 0)


@pytest.mark.parametrize(("replicas", "warned", "nodes"), [(1, (1,), 3), (2, (1, 2, 3), 5)])
def test_googles_notice_loses_no_step(tmp_path, replicas, warned, nodes):
    world = NodesWorld(1, tmp_path, 2, replicas, steps=12, nodes=nodes)
    outcome = world.play([Happening(2, "drain", warned, CLOUDS["gcp"].notice_s - POLL_INTERVAL_S)])
    assert (outcome.restarts, steps_repeated(world)) == ([], 0)


@pytest.mark.parametrize(("stages", "snapshot_interval", "newest"), [(1, 3, 6), (1, 4, 5), (2, 4, 5)])
def test_a_lost_stage_goes_back_to_the_newest_of_snapshots_and_checkpoints(tmp_path, stages, snapshot_interval, newest):
    """The checkpoint is that of commit 5."""
    world = NodesWorld(1, tmp_path, stages, 1, steps=9, local_snapshot_interval=snapshot_interval)
    while world.reached < 7:
        world.tick()
    assert world.play([Happening(0, "kill-process", (0,), 1.0)]).restarts == []
    decisions = world.world.invariants.decisions
    assert decisions[max(decisions)].rollbacks == ((7, newest),)


def test_an_only_replica_with_a_broken_gpu_is_started_on_another_node(tmp_path):
    world = NodesWorld(9, tmp_path, 2, 1, nodes=3)
    outcome = world.play([Happening(5, "error", (1,))])
    assert ["ECC error" in why for why, _ in outcome.restarts] == [True]
    assert {one.state.node for one in world.started.values()} == {"0", "2"}


def test_a_surplus_replica_moves_as_soon_as_a_loss_has_halved_the_speed(tmp_path):
    world = NodesWorld(3, tmp_path, 2, 3, steps=16, compute_s=0.1, num_microbatches=6)
    while world.reached < 3:
        world.tick()
    lost = tuple(int(one.state.node) for one in world.started.values() if one.state.stage == 1)[:2]
    began = world.now
    outcome = world.play([Happening(0, "kill-pod", lost)])
    assert outcome.members == [0, 0, 1, 1]
    assert world.now - began < MIN_TIMEOUT_S["lan"]


def test_a_second_warning_that_leaves_less_time_counts(tmp_path):
    world = NodesWorld(1, tmp_path, 2, 1, steps=30, local_snapshot_interval=0)
    outcome = world.play([Happening(2, "drain", (1,), 120.0), Happening(4, "drain", (1,), 15.0), Happening(40, "add")])
    assert (outcome.restarts, outcome.steps_repeated) == ([], 0)


def test_of_equally_fast_stages_the_last_gets_an_odd_node(tmp_path):
    outcome = NodesWorld(1, tmp_path, 3, 1, max_replicas=2, steps=12).play([Happening(1, "add")])
    assert outcome.members == [0, 1, 2, 2]
