"""Labs found a club by mail, and pre-train in the jobs of their schedulers, in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.club import absent_labs
from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.formats import approval
from orchestrator.club.people.governance import Governance
from orchestrator.club.short_visits import exchange_mail, send_mail
from orchestrator.telemetry.incidents.waiting import awaited_members
from tests.worlds.life.labs import jobs
from tests.worlds.life.labs.login_node import on_login_node
from tests.worlds.life.labs.player import LabsPlayer
from tests.worlds.life.labs.story import NAMES, Blow, Incident, Lab, LabsStory, labs_story
from tests.worlds.life.machine import CLUB
from tests.worlds.life.rule_watch import RuleViolation
from tests.worlds.life.world import LifeWorld
from tests.worlds.trace import Violation

pytestmark = pytest.mark.slow
THREE = tuple(map(Lab, NAMES[:3]))
ONE_COMES_LATE = LabsStory(1, (*THREE[:2], Lab("south", submits_at=300.0)))


def occurrences(story):
    with LifeWorld(story.seed) as world:
        player = LabsPlayer(world, story)
        player.play()
        return player.met


def test_preemptions_cost_no_step_and_a_kill_only_those_since_a_snapshot():
    incidents = (Incident(Blow.PREEMPTION, 2), Incident(Blow.PREEMPTION, 4, who=None), Incident(Blow.KILL, 8, who=1))
    met = occurrences(LabsStory(1, THREE, incidents))
    assert {"preemption of the host", "preemption of all", "kill of a guest", "steps lost to a kill"} <= met


def test_labs_that_wait_give_their_nodes_back_and_meet_at_a_common_start():
    assert "common start" in occurrences(ONE_COMES_LATE)


def test_the_world_finds_a_job_that_idles_without_a_limit(monkeypatch):
    monkeypatch.setattr(jobs.IdleRule, "handle", lambda *_, **__: [])
    with pytest.raises(RuleViolation, match="has idled"):
        occurrences(ONE_COMES_LATE)


def test_a_job_that_has_missed_the_end_hears_of_it_from_the_relay():
    with LifeWorld(1) as world:
        player = LabsPlayer(world, LabsStory(1, THREE))
        watch = world.watch

        def kill_another_at_the_end(home, effect):
            seen = player.contract.has_seen_end
            if home.participant.context.decision.finished and len(seen) == 1 and home.name not in seen:
                other = next(job for job in player.jobs if job.name not in (*seen, home.name))
                world.kernel.after(0.0, other.strike, Blow.KILL, 60.0)
            watch(home, effect)

        world.watch = kill_another_at_the_end
        player.play()
        assert "missed end" in player.met
        assert all(job.exit_codes == {job.name: 0} for job in player.jobs)


FOUR = tuple(map(Lab, NAMES[:4]))
LEAVES = Incident(Blow.PREEMPTION, 2, who=1, away_s=40)
ITS_REPLICA_LEAVES = Incident(Blow.PREEMPTION, 9, who=1, away_s=200, strikes_replica=True)


class Watched:
    """Plays a story, and notes its rollbacks and whom each job says that it waits for."""

    def __init__(self, world, story):
        self.world = world
        self.player = LabsPlayer(world, story)
        self.said: dict[str, set[str]] = {}

    def play_until(self, condition):
        for _ in self.player.steps():
            for job in self.player.jobs:
                if job.state is jobs.JobState.RUNNING and (runtime := job.machines[0].runtime):
                    self.said.setdefault(job.name, set()).add(awaited_members(runtime.status()))
            if condition():
                return

    @property
    def rollbacks(self):
        return self.player.contract.newest.rollbacks

    @property
    def stale_and_fresh(self):
        """The lab that `LEAVES`, and its replica."""
        stale = self.player.jobs[1]
        stage_of = self.player.stage_of
        (fresh,) = (job for job in self.player.jobs if job is not stale and stage_of(job) == stage_of(stale))
        return stale, fresh

    def say_that_they_await(self, job):
        """Return the jobs that have named only this one for its stage."""
        need = f"waiting for {job.name} (stage {self.player.stage_of(job)})"
        return {name for name, texts in self.said.items() if any(text.startswith(need) for text in texts)}


@pytest.mark.parametrize(
    "settings",
    [(), ("checkpoint.interval=100",), ("train.on_stage_lost=wait",)],
    ids=["usual", "no checkpoint", "wait"],
)
def test_a_stale_lab_that_returns_first_costs_no_step_and_all_jobs_name_the_other(settings):
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, FOUR, (LEAVES, ITS_REPLICA_LEAVES), replicas=2, settings=settings))
        run.play_until(lambda: False)
        _, fresh = run.stale_and_fresh
        assert run.rollbacks == ()
        assert run.say_that_they_await(fresh) == {lab.name for lab in FOUR} - {fresh.name}
        assert {"wait for a disk", "common start"} <= run.player.met


def test_with_only_two_labs_present_no_step_is_given_up_either():
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, FOUR, (LEAVES, ITS_REPLICA_LEAVES), replicas=2))
        run.play_until(lambda: run.player.contract.newest and run.player.contract.newest.step >= 5)
        third = next(job for job in run.player.jobs if job not in run.stale_and_fresh)
        third.strike(Blow.PREEMPTION, away_s=400)
        run.play_until(lambda: False)
        assert run.rollbacks == ()


def test_a_killed_lab_does_not_wait_for_a_replica_that_has_nothing_newer():
    incidents = (replace(LEAVES, away_s=2000), replace(ITS_REPLICA_LEAVES, blow=Blow.KILL, step=8, away_s=0))
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, FOUR, incidents, replicas=2))
        run.play_until(lambda: run.player.contract.newest and run.player.contract.newest.finished)
        assert world.now < 2000
        assert [commit for _, commit in run.rollbacks] == [6]  # the checkpoint


def test_after_a_purge_the_run_waits_for_the_replica_that_has_an_earlier_snapshot():
    purge = replace(ITS_REPLICA_LEAVES, away_s=0, purges_snapshots=True)
    story = LabsStory(1, FOUR, (replace(LEAVES, step=6, away_s=150), purge), replicas=2)
    with LifeWorld(1) as world:
        run = Watched(world, replace(story, settings=("checkpoint.interval=100",)))
        run.play_until(lambda: False)
        stale, _ = run.stale_and_fresh
        assert [commit for _, commit in run.rollbacks] == [5]
        assert run.say_that_they_await(stale)


def test_two_labs_whose_state_is_gone_name_the_trustees_that_they_need_for_the_checkpoint():
    purge = replace(ITS_REPLICA_LEAVES, away_s=0, purges_snapshots=True)
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, FOUR, (replace(LEAVES, away_s=300), purge), replicas=2))
        run.play_until(lambda: run.player.contract.newest and run.player.contract.newest.step >= 5)
        stale, fresh = run.stale_and_fresh
        third = next(job for job in run.player.jobs[1:] if job not in (stale, fresh))
        third.strike(Blow.PREEMPTION, away_s=300)
        run.play_until(lambda: False)
        assert [commit for _, commit in run.rollbacks] == [6]
        absent = " or ".join(sorted([stale.name, third.name]))
        assert f"waiting for {absent} (to open the checkpoint)" in run.said[fresh.name]


def test_the_world_finds_a_run_that_gives_up_steps_which_a_disk_has(monkeypatch):
    monkeypatch.setattr(absent_labs, "awaited_disks", lambda *_: {})
    killed_first = replace(LEAVES, blow=Blow.KILL)
    with pytest.raises(Violation, match=r"although the labs' disks have step|a signal has cost steps"):
        occurrences(LabsStory(1, FOUR, (killed_first, ITS_REPLICA_LEAVES), replicas=2))


@pytest.mark.parametrize(
    ("chosen", "occurrence"),
    [
        ({"types_setting": True}, "setting at the host's command"),
        ({"changes_founding": True}, "changed founding"),
        ({"starts_after_end": True}, "new job after the end"),
        ({"continues": True}, "continuation"),
        ({"continues": True, "opens_export": True, "starts_after_end": True}, "continuation with an open export"),
        ({"continues": True, "changes_continuation": True}, "changed continuation"),
        ({"change": "checkpoint.resume_commit=6", "settings": ("train.steps=30",)}, "return by hand"),
    ],
)
def test_the_labs_change_their_minds(chosen, occurrence):
    assert occurrence in occurrences(LabsStory(1, THREE, **chosen))


def test_the_world_finds_a_lab_that_trains_on_with_a_rate_that_it_has_not_approved(monkeypatch):
    monkeypatch.setattr(approval, "_KEPT_BY_A_CONTINUATION", ("corpus",))
    with pytest.raises(Violation, match="has not approved"):
        occurrences(LabsStory(1, THREE, continues=True, changes_continuation=True))


@pytest.mark.parametrize("who", range(4))
def test_a_lab_that_has_lost_all_but_a_backup_of_its_keys_trains_on(who):
    lost = replace(ITS_REPLICA_LEAVES, who=who, away_s=0, purges_snapshots=True, loses_home=True)
    story = LabsStory(1, FOUR, (replace(LEAVES, who=who), lost), replicas=2)
    assert "return from the keys" in occurrences(story)


def test_jobs_continue_although_the_hosts_starts_long_after_the_others():
    labs = (Lab("north", submits_at=300.0), *THREE[1:])
    assert "continuation" in occurrences(LabsStory(1, labs, continues=True))


def test_a_job_that_was_queued_during_the_whole_continuation_does_not_wait_for_another():
    labs = (*FOUR[:3], Lab("west", submits_at=300.0))
    assert {"continuation", "missed end"} <= occurrences(LabsStory(1, labs, replicas=2, continues=True))


def test_a_change_is_agreed_while_all_jobs_are_queued():
    all_queued = Incident(Blow.PREEMPTION, 4, who=None, away_s=100)
    story = LabsStory(1, THREE, (all_queued,), change="train.steps=+3", votes_without_jobs=True)
    assert {"vote while no job runs", "change of settings"} <= occurrences(story)


@pytest.mark.parametrize("who", [0, 1], ids=["host", "guest"])
def test_a_lab_that_was_queued_at_the_last_step_ends_with_success_and_can_continue(who):
    story = LabsStory(1, FOUR, (replace(LEAVES, who=who, away_s=200),), replicas=2, continues=True)
    with LifeWorld(1) as world:
        run = Watched(world, story)
        late = run.player.jobs[who]
        run.play_until(lambda: late.state is jobs.JobState.ENDED or "continuation" in run.player.met)
        assert late.exit_codes == {late.name: 0} and late.name not in run.player.contract.has_seen_end
        run.play_until(lambda: False)


def test_the_trustees_give_the_steps_up_with_the_command_that_the_jobs_advise():
    gone = replace(ITS_REPLICA_LEAVES, away_s=2000)
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, FOUR, (LEAVES, gone), replicas=2, follows_advice=True))
        run.play_until(lambda: run.player.contract.newest and run.player.contract.newest.finished)
        assert world.now < 2000 and [commit for _, commit in run.rollbacks] == [6]
        assert "steps given up on advice" in run.player.met


def test_without_a_checkpoint_the_trustees_remove_a_lab_that_is_gone_with_the_command_that_the_jobs_advise():
    incidents = (replace(LEAVES, step=6), replace(ITS_REPLICA_LEAVES, away_s=3000))
    with LifeWorld(1) as world:
        run = Watched(world, LabsStory(1, FOUR, incidents, replicas=2, settings=("checkpoint.interval=100",)))
        run.play_until(lambda: any("trustee remove" in job.awaited for job in run.player.jobs))
        stale, fresh = run.stale_and_fresh
        assert any(f"`tessera trustee remove {fresh.name}`" in job.awaited for job in run.player.jobs)

        def propose():
            rules = Governance(club_named(CLUB))
            rules.propose(rules.without(fresh.name))
            send_mail(club_named(CLUB), print, world.system.network)

        def approve():
            (question,) = Governance(exchange_mail(club_named(CLUB), world.system.network)).questions()
            question.agree()
            send_mail(club_named(CLUB), print, world.system.network)

        run.player.contract.excuse(fresh.machines[0])
        staying = [job for job in run.player.jobs if job is not fresh]
        for job, command in zip(staying, (propose, approve, approve), strict=True):
            on_login_node(world, job.machines[0], command)
        run.play_until(lambda: stale.state is jobs.JobState.ENDED)
        assert world.now < 3000 and [commit for _, commit in run.rollbacks] == [5]


def test_a_shortened_run_continues_also_to_the_step_at_which_it_was_first_to_end():
    story = labs_story(722130893)  # 17 steps become 13, and four more are asked for
    assert story.change == "train.steps=+3"
    assert "continuation with an open export" in occurrences(story)
