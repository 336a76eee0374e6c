"""Hosted trainings with several features and faults at once finish, keep their model and pay everybody."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from actors.inference.accounting.accounts import OwnTallies
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced
from actors.steps.shared import effects
from benchmarks import months
from tests.effort import by_effort
from tests.worlds.months.audit import audit
from tests.worlds.months.planted import planted
from tests.worlds.months.seeds import play
from tests.worlds.months.story import Feature, Incident, Story, Trouble, story_of
from tests.worlds.months.world import MonthsWorld, Stalled
from tests.worlds.trace import Violation

pytestmark = pytest.mark.slow
KEEPERS, BUCKET, LIARS = (frozenset({one}) for one in (Feature.KEEPERS, Feature.BUCKET, Feature.LIARS))
SERVING = Story(0, (1, 1), BUCKET | {Feature.SERVING}, steps=12)


def until_effect(world: MonthsWorld, wanted, action) -> None:
    """Call `action` with the home that is about to carry out the first such effect."""
    usual = world.watch

    def watch(home, effect):
        usual(home, effect)
        if wanted(home, effect):
            world.watch = usual
            action(home)

    world.watch = watch
    world.until(lambda: world.watch is usual, 200, "the effect")


def finish(world: MonthsWorld) -> None:
    world.train()
    audit(world)


FRESH_SEEDS = range(480_180, by_effort(quick=480_181, usual=480_181, long=480_198))
REGRESSION_SEEDS = (13, 38, 480_051, 771_017, 771_043, 910_005, 950_107, 960_123, 970_041, 970_170)


@pytest.mark.parametrize("seed", [*REGRESSION_SEEDS, *FRESH_SEEDS])
def test_a_drawn_world_holds(seed):
    """In seeds 13 and 38, members once differed about whose store still fails, and nobody completed a checkpoint.

    In 480051, they waited for a restarted leader that was ahead of their ballots. In 771017, a restarted leader opened
    a round again in which a sleeper had taken inner steps, and a leader gave work to a voter that was ahead of it. In
    771043, a leader waited for a checkpoint that had failed while it was off. In 910005, a home with a full disk lacks
    the manifests of checkpoints that the others complete. In 950107, a short partition loses the reports of the
    last checkpoint's progress. In 960123, a leader reads a newcomer's approval late, and votes last. In 970041, two
    members write the last manifest at once, and one of the two files reaches no other disk. In 970170, the power
    fails before the first checkpoint is announced.
    """
    world = play(story_of(seed))
    assert world.step >= story_of(seed).steps or 0 < world.step == world.newest.best.last_commit


def test_a_stop_writes_its_checkpoint_again_if_a_disk_is_lost_before_its_part_is_copied():
    """The manifest once waited for that copy until the stop gave up, ten minutes later and without a checkpoint."""
    world = play(story_of(884_160))
    assert {Trouble.STOP, Trouble.WIPED_DISK} <= world.met


def test_the_records_have_a_step_that_was_decided_while_all_disks_were_full():
    assert Trouble.FULL_DISK in play(story_of(18_000_159)).met


def test_failed_checkpoints_do_not_pile_up_while_the_keepers_of_the_last_one_are_off():
    assert {Feature.KEEPERS, Trouble.SHUTDOWN, Trouble.STORE_OUTAGE} <= play(story_of(19_000_168)).met


def test_a_leader_that_takes_over_the_average_of_one_local_step_does_not_validate_the_moved_weights():
    assert {Feature.LOCAL_STEPS, Trouble.SHUTDOWN, Trouble.FULL_DISK} <= play(story_of(20_000_041)).met


def test_a_witness_that_learns_of_a_commit_after_its_restart_disputes_no_pass_of_that_round():
    assert {Trouble.SLEEP, Trouble.SHUTDOWN} <= play(story_of(9_200_038)).met


def test_a_replica_that_has_followed_a_woken_leader_is_not_disputed_under_the_plan_of_the_next_one():
    assert {Feature.LOCAL_STEPS, Trouble.SLEEP} <= play(story_of(9_920_032)).met


def test_the_leader_plans_again_when_one_report_has_another_replica_excluded_or_taken_back():
    assert {Trouble.LOST_SHARD, Trouble.PARTITION} <= play(story_of(9_920_061)).met


def test_a_leader_whose_disk_was_full_returns_to_the_newest_checkpoint_although_it_lacks_its_manifest():
    assert {Feature.KEEPERS, Trouble.FULL_DISK, Trouble.WIPED_DISK} <= play(story_of(9_920_131)).met


def test_a_run_begins_again_after_a_power_cut_before_its_first_snapshot_and_checkpoint():
    assert {Trouble.STORE_OUTAGE, Trouble.POWER_CUT} <= play(story_of(9_920_109)).met


def test_a_stop_ends_once_more_leaders_than_may_lie_have_said_that_a_stage_is_lost():
    assert {Feature.LIARS, Trouble.STOP, Trouble.LOST_SHARD} <= play(story_of(9_920_248)).met


def test_the_last_validation_outlasts_a_partition_that_is_too_short_to_break_a_link():
    assert {Trouble.STOP, Trouble.PARTITION} <= play(story_of(12_001_000)).met


def test_a_keeper_whose_disk_is_full_keeps_the_checkpoint_that_the_newest_manifest_calls_the_best():
    assert {Feature.PATIENCE, Trouble.FULL_DISK, Trouble.WIPED_DISK} <= play(story_of(13_000_207)).met


def test_failed_attempts_are_deleted_although_the_run_has_named_no_checkpoint_yet():
    assert Trouble.STORE_OUTAGE in play(story_of(9_200_200)).met


def test_a_replica_without_momentum_disputes_no_local_steps_of_the_only_other_one():
    assert {Feature.LOCAL_STEPS, Trouble.WIPED_DISK} <= play(story_of(9_200_242)).met


def test_a_member_that_doubts_announcements_finds_a_manifest_whose_copy_comes_late():
    assert {Feature.LIARS, Trouble.PARTITION, Trouble.STOP} <= play(story_of(9_300_045)).met


def test_the_named_one_of_two_rival_manifests_opens(monkeypatch):
    """Up to 0.6.0, receipts had no header, so a stored club may have two manifests of one checkpoint."""
    monkeypatch.setattr("actors.participant.checkpoints.RunCheckpoints.with_header", lambda self, event: event)
    world = play(story_of(9_300_492))
    assert world.step == 18


def test_a_stop_at_a_commit_whose_snapshot_is_due_writes_it_once():
    world = play(Story(0, (1, 1), KEEPERS, (Incident(Trouble.STOP, 10, (0,), 5),), steps=11))
    assert Trouble.STOP in world.met
    assert world.steps_lost == 0


def test_the_host_alone_stops_a_run_that_tolerates_a_liar():
    with MonthsWorld(Story(0, (2, 2), KEEPERS | LIARS, (Incident(Trouble.STOP, 2, (0,), 5),), steps=4)) as world:
        finish(world)
        assert ([one.id.commit for one in world.checkpoints()], world.steps_lost) == ([4, 2], 0)


def test_a_host_that_has_no_vote_yet_stops_the_run_without_a_loss():
    with MonthsWorld(Story(0, (2, 2), BUCKET, steps=9)) as world:
        host, world.may_end = world.founders[0], True
        world.until(lambda: world.step >= 1, 100)
        world.shut_down(host)
        world.switch_on(host)
        world.run(0.01)
        host.inside(host.shards.pause, 100)
        world.run(1)
        assert not host.participant.is_admitted
        host.inside(partial(host.runtime.stop, "enough", save=True))
        world.until(lambda: all(home.runtime.failure for home in world.up()), 30)
        assert world.checkpoints()[0].id.commit == world.step < 9


def test_a_member_that_has_missed_the_end_of_a_stop_goes_on_with_the_host():
    with MonthsWorld(Story(0, (1, 1), KEEPERS, (Incident(Trouble.STOP, 2, (0,), 0),), steps=5)) as world:
        host, guest = world.founders

        def lose_power(home):
            world.crash(host, machine=True)

        until_effect(world, lambda home, effect: home is guest and home.participant.context.peers.stopping, lose_power)
        process = guest.runtime
        finish(world)
        assert guest.runtime is process


@pytest.mark.parametrize(("layout", "features"), [((1, 1), BUCKET), ((2, 2), KEEPERS | LIARS)])
def test_the_last_checkpoint_counts_although_all_lose_power_before_it_is_announced(layout, features):
    with MonthsWorld(Story(0, layout, features, steps=3)) as world:
        until_effect(
            world,
            lambda home, effect: isinstance(getattr(effect, "message", None), CheckpointAnnounced),
            lambda home: [world.crash(one, machine=True) for one in world.up()],
        )
        finish(world)
        assert world.steps_lost == 0


def test_waiting_for_a_full_disk_at_the_last_step_fills_no_disk():
    with MonthsWorld(Story(0, (1, 1), KEEPERS, (Incident(Trouble.FULL_DISK, 2, (1,), 130, 0.05),), steps=2)) as world:
        finish(world)
        assert world.now > 130
        for home in world.founders:
            assert Counter(path.parent.name for path in home.folder.rglob("*-00000.distcp")) == {
                "stage-0000": 1,
                "stage-0001": 1,
            }


def test_a_snapshot_that_a_full_disk_has_refused_is_written_at_the_shutdown():
    incidents = (
        Incident(Trouble.SHUTDOWN, 2, (0,), 70),
        Incident(Trouble.FULL_DISK, 3, (1,), 30, 0.5),
        Incident(Trouble.SHUTDOWN, 3, (1,), 30, 35),
    )
    assert play(Story(0, (1, 1), BUCKET, incidents, steps=5)).steps_lost == 0


def test_a_second_order_waits_for_the_part_that_is_being_written():
    with MonthsWorld(Story(0, (1, 1, 1), BUCKET, steps=2)) as world:
        slow, other, _ = world.founders
        until_effect(
            world,
            lambda home, effect: home is slow and isinstance(effect, effects.SavePart),
            lambda home: home.shards.pause(15),
        )
        world.run(1)
        world.crash(other)
        finish(world)
        assert sum(path.endswith("index.json") for path in world.store(slow).files("t0000-c0000000002/stage-0000")) == 1


def outage_in_a_rollback():
    """The store fails just when a member begins to read the checkpoint. Return the rollbacks."""
    with MonthsWorld(Story(0, (1, 1), BUCKET, steps=9)) as world:
        world.until(lambda: world.step >= 8, 300)
        world.crash(guest := world.founders[1], machine=True)
        world.run(5)
        world.switch_on(guest)
        until_effect(
            world,
            lambda home, effect: home is guest and isinstance(effect, effects.FetchCheckpoint),
            lambda home: world._strike(Incident(Trouble.STORE_OUTAGE, 8, (1,), 90), 1),
        )
        finish(world)
        return world.newest.rollbacks


def test_a_store_that_fails_in_a_rollback_does_not_send_the_run_to_older_snapshots():
    assert outage_in_a_rollback() == ((8, 6),)


def test_the_world_finds_a_failure_of_the_store_that_is_remembered_for_good():
    with planted("remembered-failure"), pytest.raises(Stalled):
        outage_in_a_rollback()


def test_the_world_finds_unfinished_checkpoints_that_are_never_deleted():
    story = Story(0, (1, 1), BUCKET, (Incident(Trouble.STORE_OUTAGE, 1, (1,), 50),), checkpoint_interval=2)
    assert play(story).steps_lost == 0
    with planted("unfinished-checkpoints"), pytest.raises(Violation, match="unfinished checkpoints fill"):
        play(story)


def test_the_world_finds_a_sleeper_whose_inner_steps_are_held_against_it():
    incidents = (Incident(Trouble.SLEEP, 11, (1,), 40), Incident(Trouble.POWER_CUT, 11, (0,), 20))
    # Without a second replica, nothing is signed that could be held against it.
    story = Story(0, (1, 2), BUCKET | {Feature.LOCAL_STEPS, Feature.CHECKS}, incidents, "home.yaml")
    assert play(story).step >= 18
    with planted("sleeper"), pytest.raises(Stalled):
        play(story)


def test_a_newcomer_that_comes_before_a_loss_is_noticed_takes_the_lost_stage():
    with MonthsWorld(Story(0, (1, 1, 1), KEEPERS, steps=9)) as world:
        world.until(lambda: world.step >= 8, 300)
        assert world.founders[0].runtime.status().without_stand_in == (0, 1, 2)
        world.wipe(world.founders[2])
        newcomer = world.arrive("new")
        finish(world)
        assert world.newest.assignments[newcomer.peer] == (2,)


@pytest.mark.parametrize(
    ("fault", "finding"),
    [
        ("lost-decisions", "prove 0 of 2 steps"),
        ("lost-views", "named by no decision"),
    ],
)
def test_the_world_finds_missing_proofs(fault, finding):
    with planted(fault), pytest.raises(Violation, match=finding):
        play(Story(0, (1, 1), steps=2))


@pytest.mark.parametrize("times", [0, 2])
def test_the_world_finds_served_tokens_that_are_not_counted_once(times, monkeypatch):
    count = OwnTallies.count
    monkeypatch.setattr(OwnTallies, "count", lambda *given: all(count(*given) for _ in range(times)))
    with pytest.raises(Violation, match="served tokens"):
        play(SERVING)


def test_the_served_tokens_of_a_home_that_loses_power_are_paid():
    with MonthsWorld(replace(SERVING, incidents=(Incident(Trouble.POWER_CUT, 10, (1,), 5),))) as world:
        finish(world)
        least, _ = world.clients.earned()
    assert least["s0r0"] == least["s1r0"] >= 10 + 4


def test_the_benchmark_counts_only_the_pairs_that_have_occurred(monkeypatch):
    incidents = (Incident(Trouble.SLEEP, 1, (0,), 2), Incident(Trouble.STOP, 99, (0,)))
    monkeypatch.setattr(months, "story_of", lambda seed: Story(seed, (1, 1), KEEPERS, incidents, steps=3))
    pairs = {"club.yaml and keepers", "club.yaml and sleep", "keepers and sleep"}
    assert months.outcome(0).keys() == {*pairs, "milliseconds"}


def test_a_leader_that_restarts_when_every_vote_is_needed_is_soon_followed_again():
    with MonthsWorld(Story(0, (2, 2), BUCKET | LIARS, steps=4)) as world:
        world.until(lambda: all(home.participant and home.participant.step >= 1 for home in world.up()), 100)
        leader = world.homes[world.founders[0].participant.context.leader.peer_id]
        world.crash(next(one for one in world.founders if one.spec.stage != leader.spec.stage), machine=True)
        for home in world.up():  # new processes have not learned yet how long a step takes, and wait four minutes
            world.crash(home, machine=True)
            world.switch_on(home)
        slot = world.newest.slot
        world.until(lambda: world.newest.slot > slot, 90, "the next decision")


@pytest.mark.parametrize("restarts", [2, 3])
def test_the_others_catch_up_with_a_leader_that_has_restarted_again_and_again_when_every_vote_is_needed(restarts):
    """Each restart puts its ballot one turn ahead. Seed 16000353 waited for timeouts that doubled with every ballot."""
    with MonthsWorld(Story(0, (2, 2), BUCKET | LIARS, steps=4)) as world:
        world.until(lambda: all(home.participant and home.participant.step >= 1 for home in world.up()), 100)
        for _ in range(restarts):
            for home in world.up():
                world.crash(home, machine=True)
                world.switch_on(home)
            world.until(lambda later=world.now + 3: world.now > later, 10)
        (leader,) = (one for one in world.up() if one.participant.context.paxos.promised == 4 * restarts)
        world.crash(next(one for one in world.founders if one.spec.stage != leader.spec.stage), machine=True)
        slot = world.newest.slot
        world.until(lambda: world.newest.slot > slot, 60 * restarts, "the next decision")


def test_the_others_soon_catch_up_with_the_ballot_of_a_restarted_leader_whose_stage_they_need():
    with MonthsWorld(Story(0, (1, 3), BUCKET | LIARS, steps=9)) as world:
        host = world.founders[0]
        world.until(lambda: world.step >= 1, 100)
        paxos = host.participant.context.paxos
        world.until(lambda: paxos.view.ballot_owner(paxos.slot, 1).peer_id == host.peer, 100)
        world.crash(world.homes[paxos.leader.peer_id], machine=True)
        world.until(lambda: paxos.promised == 1, 100, "a ballot that is on the host's disk")
        slot = world.newest.slot
        for _ in range(2):
            for home in world.founders:
                world.crash(home, machine=True)
                world.switch_on(home)
            world.run(5)
        assert host.participant.context.paxos.promised == 1 + 2 * 4
        world.until(lambda: world.newest.slot > slot, 120, "the next decision")


def test_a_seed_replays_with_packed_rows_pairs_and_fetched_weights():
    features = BUCKET | {Feature.PACKING, Feature.PREFERENCE, Feature.FROZEN, Feature.CHECKS}
    first, second = (play(Story(0, (1, 2), features, steps=6, checkpoint_interval=3)) for _ in range(2))
    assert (first.newest.digest, first.kernel.events) == (second.newest.digest, second.kernel.events)
    assert "WeightsFetching(participant='s1r1'" in first.trace.text()
    assert first.invariants.steps[5].tally.pairs == 3
    assert len({sum(first.invariants.steps[step].boundary_bytes.values()) for step in range(4)}) > 1
