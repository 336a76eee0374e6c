"""On a Ray cluster, a stage's last replica goes, and the others go back in place. In virtual time.

The world compares each loss with the reference's. It writes a checkpoint after every fifth step.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from actors.participant import snapshot_copies
from orchestrator.run.elastic import recovery
from orchestrator.testing.shards import SimulatedShards
from sharding.plan.steering import MODEL_SHARE
from tests.integration.nodes_world import Happening, NodesWorld

pytestmark = pytest.mark.slow


def trained(folder, stages, replicas=1, *, to, further=2, **settings):
    """Return a world that has just made the commit `to`. Unless the settings say otherwise, it has no snapshots."""
    settings = {"local_snapshot_interval": 0, "num_microbatches": 2, "validate_every": 0, **settings}
    world = NodesWorld(1, folder, stages, replicas, steps=to + further, compute_s=0.6, **settings)
    until(world, lambda: world.reached >= to)
    return world


def without_checkpoints(spec):
    return replace(spec, checkpoint=replace(spec.checkpoint, url=""))


def until(world, condition, seconds=120.0):
    deadline = world.now + seconds
    while not condition():
        assert world.now < deadline, [one.state for one in world.started.values()]
        world.tick()


def wait(world, seconds):
    end = world.now + seconds
    until(world, lambda: world.now >= end, seconds + 1)


def strike(world, kind, *names, seconds=0.0):
    alive = [number for number, node in enumerate(world.nodes) if not node.is_off]
    places = tuple(alive.index(int(world.started[name].state.node)) for name in names)
    world.happen(Happening(0, kind, places, seconds))


def processes(world, *names):
    return [(world.started[name].home.runtime, world.started[name].home.shards) for name in names]


def rollbacks(world):
    decisions = world.world.invariants.decisions
    return decisions[max(decisions)].rollbacks


def finish_in_place(world, *survivors, after=()):
    """Finish the run, check that these participants have kept their processes, and return the rollbacks."""
    before = processes(world, *survivors)
    assert world.play(list(after)).restarts == []
    assert processes(world, *survivors) == before
    return rollbacks(world)


@pytest.mark.parametrize("kind", ["kill", "kill-pod"])
def test_a_newcomer_takes_the_stage_and_the_others_go_back_in_place(tmp_path, kind):
    world = trained(tmp_path, 3, to=7, nodes=4)
    strike(world, kind, "s1r0")
    assert finish_in_place(world, "s0r0", "s2r0") == ((7, 5),)
    assert world.outcome.members == [0, 1, 2]


def test_an_ended_process_is_replaced_without_a_wait_for_ray(tmp_path):
    world = trained(tmp_path, 3, to=7, nodes=4)
    world.nodes[1].verdict_s = 1000.0
    strike(world, "kill-pod", "s1r0")
    until(world, lambda: world.starting)
    assert world.started["s1r0"].state.silent_s < 2
    until(world, lambda: rollbacks(world))
    assert world.started["new0"].home.participant.commit < 5, "the others load while the newcomer starts"
    finish_in_place(world, "s0r0", "s2r0")


@pytest.mark.parametrize(("stages", "lost"), [(2, ["s1r0"]), (3, ["s1r0", "s2r0"])])
def test_stages_that_are_lost_with_the_quorum_return_together(tmp_path, stages, lost):
    world = trained(tmp_path, stages, to=7, nodes=stages + len(lost))
    strike(world, "kill", *lost)
    assert finish_in_place(world, "s0r0") == ((7, 5),)


def test_a_node_that_is_frozen_for_a_moment_costs_no_step(tmp_path):
    world = trained(tmp_path, 3, to=7, nodes=4)
    world.nodes[1].verdict_s = 60.0
    strike(world, "freeze", "s1r0", seconds=6.0)
    assert finish_in_place(world, "s0r0", "s1r0", "s2r0") == ()


def test_a_run_waits_for_a_node_for_longer_than_it_may_be_stuck(tmp_path, monkeypatch):
    monkeypatch.setattr(recovery, "STUCK_S", 20.0)
    world = trained(tmp_path, 3, to=7)
    strike(world, "kill", "s1r0")
    wait(world, 90.0)
    assert (world.recovery.lost_stages, rollbacks(world)) == ([1], ())
    assert finish_in_place(world, "s0r0", "s2r0", after=[Happening(0, "add")]) == ((7, 5),)


def test_a_run_whose_newcomer_cannot_get_the_stage_is_restarted_in_the_end(tmp_path, monkeypatch):
    monkeypatch.setattr(recovery, "STUCK_S", 20.0)
    world = trained(tmp_path, 3, to=7, nodes=4)
    strike(world, "kill", "s1r0")
    until(world, lambda: "new0" in world.started and world.started["new0"].home.shards)
    world.started["new0"].home.shards.pause(1000.0)
    assert [why for why, _ in world.play([]).restarts] == ["The remaining participants cannot continue"]


@pytest.mark.parametrize("snapshots", [0, 10])
def test_a_loss_before_the_first_checkpoint_returns_to_the_initial_weights(tmp_path, snapshots):
    world = trained(tmp_path, 3, to=2, nodes=4, local_snapshot_interval=snapshots)
    strike(world, "kill-pod", "s1r0")
    assert finish_in_place(world, "s0r0", "s2r0") == ((2, 0),)


def test_a_newcomer_that_dies_while_it_loads_costs_no_further_rollback(tmp_path):
    world = trained(tmp_path, 3, to=7, nodes=5)
    strike(world, "kill-pod", "s1r0")
    until(world, lambda: rollbacks(world))
    assert not world.started["new0"].home.participant.context.ready
    strike(world, "kill", "new0")
    assert finish_in_place(world, "s0r0", "s2r0") == ((7, 5),)


def test_a_second_loss_meets_the_others_while_they_load(tmp_path):
    world = trained(tmp_path, 4, to=7, nodes=6)
    strike(world, "kill-pod", "s1r0")
    world.started["s0r0"].home.shards.pause(19.0)
    until(world, lambda: rollbacks(world))
    strike(world, "kill-pod", "s2r0")
    assert finish_in_place(world, "s0r0", "s3r0") == ((7, 5),)


def test_a_joiner_that_has_not_caught_up_takes_its_stage_from_the_checkpoint(tmp_path):
    world = trained(tmp_path, 3, to=6, further=20, max_replicas=2)
    world.happen(Happening(0, "add"))
    until(world, lambda: "new0" in world.started and world.started["new0"].state.stage >= 0)
    stage = world.started["new0"].state.stage
    assert not world.started["new0"].state.is_member
    strike(world, "kill-pod", f"s{stage}r0")
    others = [f"s{other}r0" for other in range(3) if other != stage]
    [(step, commit)] = finish_in_place(world, *others)
    assert commit % 5 == 0 and step - commit <= 5


def test_a_surplus_replica_takes_the_stage_without_a_new_node(tmp_path):
    world = trained(tmp_path, 2, 2, to=7)
    runtimes = [world.started[name].home.runtime for name in ("s0r0", "s0r1")]
    strike(world, "kill-pod", "s1r0", "s1r1")
    assert finish_in_place(world) == ((7, 5),)
    assert world.outcome.members == [0, 1]
    assert [world.started[name].home.runtime for name in ("s0r0", "s0r1")] == runtimes


def test_nobody_moves_while_the_run_would_still_lack_a_stage(tmp_path):
    world = trained(tmp_path, 3, 2, to=2, further=3)
    strike(world, "kill-pod", "s1r0", "s1r1", "s2r0", "s2r1")
    wait(world, 60.0)
    assert [world.started[name].state.stage for name in ("s0r0", "s0r1")] == [0, 0]
    finish_in_place(world, after=[Happening(0, "add")])
    assert world.outcome.members == [0, 1, 2]


@pytest.mark.parametrize("notice_s", [9.0, 30.0])
def test_a_warned_last_replica_saves_and_the_others_wait_in_place(tmp_path, notice_s):
    world = trained(tmp_path, 2, to=2, further=15)
    strike(world, "drain", "s1r0", seconds=notice_s)
    until(world, lambda: world.recovery.lost_stages)
    assert not world.nodes[1].is_off, "it has left by itself"
    [(step, commit)] = finish_in_place(world, "s0r0", after=[Happening(40, "add")])
    assert step == commit


def test_a_warning_for_the_one_that_waits_loses_no_step_either(tmp_path):
    world = trained(tmp_path, 2, to=2, further=5)
    strike(world, "drain", "s1r0", seconds=9.0)
    until(world, lambda: world.recovery.lost_stages)
    strike(world, "drain", "s0r0", seconds=9.0)
    assert [lost for _, lost in world.play([Happening(20, "add"), Happening(20, "add")]).restarts] == [0]


def test_a_run_that_must_not_lose_a_stage_stops_for_a_warning(tmp_path):
    world = trained(tmp_path, 2, to=2, further=5, nodes=3, on_stage_lost="stop")
    strike(world, "drain", "s1r0", seconds=9.0)
    assert [lost for _, lost in world.play([]).restarts] == [0]


def test_a_snapshot_keeps_the_newest_step_if_the_checkpoint_is_too_slow_for_the_notice(tmp_path, monkeypatch):
    world = trained(tmp_path, 3, to=2, further=4, nodes=4, local_snapshot_interval=100)
    with monkeypatch.context() as slow_store:
        slow_store.setattr(SimulatedShards, "_save_part", lambda *arguments: asyncio.Event().wait())
        world.happen(Happening(0, "drain", (1, 3), 9.0))
        until(world, lambda: world.nodes[1].is_off)
    assert finish_in_place(world, "s0r0", "s2r0", after=[Happening(10, "add")]) == ()


@pytest.mark.parametrize(("kind", "stages"), [("drain", [3]), ("kill-pod", [3, 2])])
def test_fewer_stages_never_cost_the_steps_that_a_warning_has_saved(tmp_path, monkeypatch, kind, stages):
    world = trained(tmp_path, 3, to=2, further=4, local_snapshot_interval=1)
    world.fewest_stages = 2
    with monkeypatch.context() as slow_store:
        slow_store.setattr(SimulatedShards, "_save_part", lambda *arguments: asyncio.Event().wait())
        strike(world, kind, "s1r0", seconds=9.0)
        until(world, lambda: world.nodes[1].is_off)
    outcome = world.play([Happening(150, "add")])
    assert (outcome.stages, outcome.steps_repeated) == (stages, 0)


def test_without_checkpoints_a_warned_last_replica_goes_once_its_snapshot_is_on_another_node(tmp_path):
    world = trained(tmp_path, 2, to=2, further=4, local_snapshot_interval=100, amend=without_checkpoints)
    strike(world, "drain", "s1r0", seconds=9.0)
    until(world, lambda: world.recovery.lost_stages)
    assert not world.nodes[1].is_off
    assert finish_in_place(world, "s0r0", after=[Happening(10, "add")]) == ()


@pytest.mark.parametrize("is_users_limit", [False, True])
def test_only_a_limit_that_the_user_has_set_keeps_a_surplus_replica_from_the_stage(tmp_path, is_users_limit):
    def limited(spec):
        checkpoint = replace(spec.checkpoint, unset=[] if is_users_limit else [MODEL_SHARE])
        return replace(spec, layout=replace(spec.layout, max_model_share=0.6), checkpoint=checkpoint)

    world = trained(tmp_path, 2, 2, to=3, further=20, local_snapshot_interval=2, amend=limited)
    strike(world, "kill-pod", "s1r0", "s1r1")
    wait(world, 10.0)
    stages = sorted(world.started[name].state.stage for name in ("s0r0", "s0r1"))
    assert (stages, rollbacks(world)) == (([0, 0], ()) if is_users_limit else ([0, 1], ((3, 2),)))
    assert (world.reached > 3) is not is_users_limit
    world.world.close()


def test_a_run_whose_surplus_replica_must_not_move_is_restarted_in_the_end(tmp_path, monkeypatch):
    def without_moves(spec):
        return replace(spec, layout=replace(spec.layout, rebalance=False))

    monkeypatch.setattr(recovery, "STUCK_S", 20.0)
    world = trained(tmp_path, 2, 2, to=3, amend=without_moves)
    strike(world, "kill-pod", "s1r0", "s1r1")
    until(world, lambda: world.recovery.why_restarting)
    assert world.play([]).members == [0, 1]


@pytest.mark.parametrize(("snapshot_interval", "newest"), [(3, 6), (4, 5)])
def test_the_newer_of_a_copied_snapshot_and_a_checkpoint_is_taken(tmp_path, snapshot_interval, newest):
    world = trained(tmp_path, 3, to=7, nodes=4, local_snapshot_interval=snapshot_interval)
    strike(world, "kill-pod", "s1r0")
    assert finish_in_place(world, "s0r0", "s2r0") == ((7, newest),)


@pytest.mark.parametrize("lost_at", [3, 4], ids=["at the snapshot", "after it"])
@pytest.mark.parametrize(("spare_at", "newest"), [(0, 3), (50, 3), (None, 0)])
def test_a_newcomer_with_a_full_disk_costs_the_snapshot_only_if_no_other_node_comes(
    tmp_path, monkeypatch, lost_at, spare_at, newest
):
    def free_bytes(folder):
        on_full_node = [name for name, one in world.started.items() if one.state.node == "3"]
        return 0 if set(on_full_node).intersection(folder.parts) else 1 << 40

    world = trained(tmp_path, 3, to=lost_at, nodes=4, local_snapshot_interval=3, amend=without_checkpoints)
    until(world, lambda: world.started["s0r0"].home.participant.context.saved.copies.safe_commit == 3)
    monkeypatch.setattr(snapshot_copies, "free_bytes", free_bytes)
    strike(world, "kill-pod", "s1r0")
    until(world, lambda: "new0" in world.started)
    returns = finish_in_place(world, "s0r0", "s2r0", after=[] if spare_at is None else [Happening(spare_at, "add")])
    assert min((commit for _, commit in returns), default=3) == newest


def test_a_process_that_restarts_keeps_its_stage(tmp_path):
    world = trained(tmp_path, 3, to=7, nodes=4, local_snapshot_interval=3)
    strike(world, "kill-process", "s1r0", seconds=2.0)
    assert finish_in_place(world, "s0r0", "s2r0") == ((7, 6),)
    assert list(world.started) == ["s0r0", "s1r0", "s2r0"]


def test_a_newcomer_believes_the_only_survivor_without_waiting_for_a_second_one(tmp_path):
    world = trained(tmp_path, 2, to=2, nodes=3)
    strike(world, "kill-pod", "s1r0")
    until(world, lambda: "new0" in world.started and world.started["new0"].home.participant)
    newcomer = world.started["new0"].home.participant.context
    until(world, lambda: newcomer.peers.reachable - {newcomer.me.peer_id})
    wait(world, newcomer.setup.heartbeat_s / 2)
    assert newcomer.me.stage == 1
    finish_in_place(world, "s0r0")


def test_a_spare_of_another_stage_stands_in_before_a_replica_that_works(tmp_path):
    def with_spares(spec):
        return replace(spec, layout=replace(spec.layout, spares=1))

    world = trained(tmp_path, 2, 2, to=2, further=12, amend=with_spares)
    world.happen(Happening(0, "add"))
    world._place(world.world.arrive("spare", spare=True, mesh=replace(world.spec.mesh, stage=0)), "4")
    world.started["spare"].state = replace(world.started["spare"].state, is_spare=True)
    until(world, lambda: world.started["spare"].state.is_member)
    strike(world, "kill-pod", "s1r0", "s1r1")
    until(world, lambda: rollbacks(world))
    assert [world.started[name].home.participant.stage for name in ("s0r0", "s0r1", "spare")] == [0, 0, 1]
    finish_in_place(world, "s0r0", "s0r1")
