"""Invited sites come and go with their schedulers, in virtual time. A signal takes one away, and costs no step."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.interface.status import RunPhase
from actors.participant.runtime import MAX_GATHER_S
from checkpoint.config import CheckpointConfig
from orchestrator.testing.network import Quality
from tests.effort import by_effort
from tests.integration.helpers import assert_trained, committed, finish, spec
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.strangers import seeds
from tests.worlds.strangers.world import OpenWorld
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow

KILL_WAIT_S = 30
SITES = {
    "a stage each": ([1, 1], [["s0r0"], ["s1r0"]]),
    "three labs": ([1, 1, 1], [["s0r0"], ["s1r0"], ["s2r0"]]),
    "a stage with its replicas": ([2, 2], [["s0r0", "s0r1"], ["s1r0", "s1r1"]]),
    "a replica each": ([2, 2], [["s0r0", "s1r0"], ["s0r1", "s1r1"]]),
    "a large lab and a small one": ([1, 1, 1], [["s0r0", "s1r0"], ["s2r0"]]),
}


def invited(run):
    """Return the spec of participants that are not all at one site."""
    return replace(run, mesh=replace(run.mesh, invitation_dir="invitation", participants=["one"]))


def take_away(world, names, kill_wait_s=KILL_WAIT_S):
    """Signal these participants, and switch each machine off when it has saved."""
    homes = [world.named(name) for name in names]
    for home in homes:
        home.inside(home.runtime.interrupt, "its job ends")

    def are_off():
        for home in homes:
            if home.runtime is not None and home.runtime.phase() is RunPhase.LEFT:
                world.crash(home, machine=True)
        return not any(home.up for home in homes)

    world.until(are_off, kill_wait_s, "the snapshots")


def bring_back(world, names):
    for name in names:
        world.restart(world.named(name))


def newest(world):
    return world.invariants.decisions[max(world.invariants.decisions)]


def trains_on(world):
    reached = newest(world).step
    world.until(lambda: newest(world).step > reached, 600, "a further step")


def stay_away(world, seconds):
    """The others may have a quorum and all stages. The absence then ends before they finish the run alone."""
    enough = newest(world).step + 3
    back_at = world.kernel.now + seconds
    while world.kernel.now < back_at and newest(world).step < enough:
        world.run(1)


def steps_lost(world):
    return sum(step - commit for step, commit in newest(world).rollbacks)


@pytest.mark.parametrize("seed", range(by_effort(quick=1, usual=1, long=30)))
@pytest.mark.parametrize("policy", ["wait", "rollback"])
@pytest.mark.parametrize("case", SITES)
def test_each_site_and_then_all_go_away_without_losing_a_step(tmp_path, case, policy, seed):
    layout, sites = SITES[case]
    store = CheckpointConfig(url=str(tmp_path), interval=4)
    run = spec(len(layout), layout[0], store, steps=24, local_snapshot_interval=100, on_stage_lost=policy)
    with RuntimeWorld(seed, layout, invited(run), trace=Trace()) as world:
        committed(world, 1)
        for leaving in [*([site] for site in sites), sites]:
            world.run(world.kernel.rng.uniform(0, 4))  # any moment of a step
            take_away(world, [name for site in leaving for name in site])
            for site in leaving:
                stay_away(world, world.kernel.rng.choice([1, 30, 200]))
                bring_back(world, site)
            trains_on(world)
        finish(world)
        assert_trained(world)
        assert steps_lost(world) == 0


def test_the_start_waits_for_a_site_that_is_still_in_its_queue():
    with RuntimeWorld(0, [1, 1], invited(spec(2, 1, steps=3)), trace=Trace()) as world:
        world.crash(world.named("s1r0"), machine=True)
        world.run(max(MAX_GATHER_S.values()) + 100)
        take_away(world, ["s0r0"])  # its own time limit
        bring_back(world, ["s0r0"])
        world.run(1)
        world.restart(world.named("s1r0"), memory=False)
        world.settle(300)
        assert_trained(world)


@pytest.mark.parametrize("seed", range(by_effort(quick=1, usual=1, long=30)))
def test_a_founding_site_of_an_open_run_goes_away_and_comes_back(tmp_path, seed):
    run = invited(seeds.open_spec(2, 1, str(tmp_path), interval=2, flowing=True, holders=2))
    with OpenWorld(seed, run, Quality(0.02, 0.0), 0.4) as world:
        world.until(lambda: 1 in world.invariants.decisions, 120)
        sites = [[home.name for home in list(world.homes.values())[first::2]] for first in (0, 1)]
        world.contribute("c0", wish=1)
        for site in sites:
            trains_on(world)
            world.run(world.kernel.rng.uniform(0, 4))
            take_away(world, site)
            world.run(100)
            bring_back(world, site)
        trains_on(world)
        assert steps_lost(world) == 0


@pytest.mark.parametrize("seed", range(by_effort(quick=1, usual=1, long=30)))
@pytest.mark.parametrize("compute_s", [0.5, 5.0], ids=["short steps", "steps that outlast the kill"])
def test_the_jobs_of_a_club_save_at_once(compute_s, seed):
    with ClubWorld(seed, (1, 1, 1), club_spec(3, 60), compute_s=compute_s, trace=Trace()) as world:
        names = [home.name for home in world.homes.values()]
        world.until(lambda: world.step >= 1, 3000)
        for leaving in [*([name] for name in names), names]:
            world.run(world.kernel.rng.uniform(0, 8 * compute_s))
            take_away(world, leaving)
            world.run(20)
            bring_back(world, leaving)
            reached = world.step
            world.until(lambda: world.step > reached, 3000, "a further step")  # noqa: B023
        assert world.steps_lost == 0
        assert compute_s < 1 or world.invariants.steps[0].seconds > KILL_WAIT_S


def test_a_long_pass_delays_the_snapshot_but_does_not_cost_it():
    with ClubWorld(0, (1, 1), club_spec(2, 60), compute_s=5.0, trace=Trace()) as world:
        world.until(lambda: world.step >= 2, 3000)
        world.run(3)
        home = next(iter(world.homes.values()))
        home.inside(home.shards.pause, 110)
        world.run(10)
        reached = world.step
        take_away(world, [home.name], kill_wait_s=180)
        bring_back(world, [home.name])
        world.until(lambda: world.step > reached, 3000, "a further step")
        assert world.steps_lost == 0
