"""Further ways in which the lab with a stage's newest state can be away. `test_labs_world.py` has the plain one."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.integration.test_labs_world import FOUR, ITS_REPLICA_LEAVES, LEAVES, THREE, Watched
from tests.worlds.life.labs.jobs import JobState
from tests.worlds.life.labs.story import NAMES, Blow, Incident, Lab, LabsStory
from tests.worlds.life.world import LifeWorld

pytestmark = pytest.mark.slow


def play_until_advised(run):
    run.play_until(lambda: any("`tessera" in job.awaited for job in run.player.jobs))


def test_the_wait_outlasts_a_kill_of_all_jobs_also_if_the_host_has_the_newest_state():
    fresh_host = replace(ITS_REPLICA_LEAVES, who=0, strikes_replica=False, away_s=300)
    incidents = (replace(LEAVES, who=0, strikes_replica=True), fresh_host)
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, FOUR, incidents, replicas=2))
        play_until_advised(run)
        for job in run.player.jobs[1:]:
            job.strike(Blow.KILL)
        run.said.clear()
        run.play_until(lambda: False)
        assert run.rollbacks == ()
        assert run.say_that_they_await(run.player.jobs[0]) == set(NAMES[1:4])


def test_a_stop_during_the_wait_gives_up_no_step():
    with LifeWorld(1) as world:
        run = Watched(
            world, LabsStory(1, FOUR, (replace(LEAVES, who=0), replace(ITS_REPLICA_LEAVES, who=0)), replicas=2)
        )
        play_until_advised(run)
        present = [job for job in run.player.jobs if job.state is JobState.RUNNING]
        host = present[0].machines[0].home
        host.inside(host.runtime.stop, "stopped by the run's owner")
        while any(job.state is JobState.RUNNING for job in present):
            world.kernel.run(world.now + 1)
            world.check()
            for job in present:
                job.poll()
        assert all(job.state is JobState.ENDED for job in present)
        for job in present:
            job.submit_again(world.now)
        run.play_until(lambda: False)
        assert run.rollbacks == ()


def test_with_three_replicas_the_run_waits_for_the_last_one_that_has_trained():
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, tuple(map(Lab, NAMES)), replicas=3))
        player = run.player
        run.play_until(lambda: player.contract.newest)
        others = (job for job in player.jobs if player.stage_of(job) != player.stage_of(player.jobs[0]))
        for job, step, away_s in zip(others, (2, 4, 8), (40, 40, 200), strict=True):
            run.play_until(lambda step=step: player.contract.newest.step >= step)
            job.strike(Blow.PREEMPTION, away_s)
        run.play_until(lambda: False)
        assert run.rollbacks == () and len(run.say_that_they_await(job)) == 5


def test_with_the_policy_to_wait_a_lost_state_is_left_to_the_trustees_and_the_advised_command_works():
    purge = Incident(Blow.PREEMPTION, 9, who=1, purges_snapshots=True)
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, THREE, (purge,), settings=("train.on_stage_lost=wait",), follows_advice=True))
        run.play_until(lambda: False)
        assert [commit for _, commit in run.rollbacks] == [6] and "steps given up on advice" in run.player.met
        for said in run.said.values():
            assert any(text.startswith("waiting for the trustees (no disk has the run's state)") for text in said)
