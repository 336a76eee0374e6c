"""The step protocol in virtual time: undisturbed runs, disturbed ones, and planted bugs that must show."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.messages import Accept, Accepted, BallotRejected, Promise
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.member.plan_follower import PlanFollower
from actors.steps.member.self_report import SelfReport
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.protocol import StepProtocol
from actors.steps.rounds.exact_planner import Planner
from actors.steps.shared import effects, events
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from sharding.train_config import ScheduleName
from tests.actors.steps.worlds.repairs import out_of_range
from tests.actors.steps.worlds.stories import OnlyTheLeaderKnows, Story, Stray
from tests.effort import by_effort, some_seeds
from tests.worlds.aimed import seeds as aimed_seeds
from tests.worlds.seeds import many
from tests.worlds.steps import seeds as step_seeds
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace, Violation

SEEDS = by_effort(quick=36, usual=36, long=3000)
LAYOUTS = [[1], [3], [1, 1], [2, 1, 2], [2, 2, 2, 2], [1, 3, 1]]


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_an_undisturbed_run_commits_every_step_and_repeats_nothing(layout: list[int]) -> None:
    for seed in some_seeds(10):
        world = StepWorld(seed, layout, trace=Trace(), rebalance=False)
        assert world.settle(300) == ""
        assert sorted(world.decided) == [0, 1, 2, 3, 4]
        assert not {"rerouted", "reset", "averaging", "view", "lost"} & set(world.notes), f"seed {seed}"
        for node in world.nodes.values():
            assert world.invariants.model.matches(world.stage(node), 4, world.shards.engines[node.peer].parameters)
        records = [world.decided[step] for step in range(5)]
        assert [record.commit for record in records] == [1, 2, 3, 4, 4]
        assert [record.validation_loss is not None for record in records] == [True, False, True, False, True]


def test_disturbed_runs_keep_the_contract() -> None:
    """Aborted transfers cause repairs of their own, so `tests/integration/` has the worlds with those."""
    reached, broken = many(partial(step_seeds.one, has_direct_links=False), range(SEEDS), os.cpu_count() or 2)
    assert not broken, broken[0]
    for kind in step_seeds.KINDS:
        met = sum(count for moment, count in reached.items() if moment.startswith(f"{kind} / "))
        assert met > SEEDS / 20, f"few seeds met {kind}"
    assert reached["death between effects"] > SEEDS / 20
    assert reached["ended: all committed"] > 0.85 * SEEDS
    assert out_of_range(reached, SEEDS) == {}, "times a seed"


@pytest.mark.slow
def test_every_kind_of_fault_at_the_leader_and_at_a_member_in_every_phase_keeps_the_contract() -> None:
    """Each of these worlds has random faults, too. Only a long run has more than every third combination."""
    count = len(aimed_seeds.TARGETS)
    seeds = by_effort(quick=range(0, count, 3), usual=range(0, count, 3), long=range(10 * count))
    reached, broken = many(partial(aimed_seeds.one, has_direct_links=False), seeds, os.cpu_count() or 2)
    assert not broken, broken[0]
    targets = {aimed_seeds.TARGETS[seed % count] for seed in seeds}
    assert [target for target in targets if not reached["aimed {} / {} in {}".format(*target)]] == []
    assert reached["ended: all committed"] > 0.8 * len(seeds)


@pytest.mark.slow
def test_disturbed_runs_finish_with_larger_quorums_and_the_zero_bubble_schedule() -> None:
    """If voters may lie, each follows another leader only after its own timeouts. Their ballots must still meet."""
    one = partial(step_seeds.one, liars=1, schedule=ScheduleName.ZERO_BUBBLE)
    _, broken = many(one, range(by_effort(quick=8, usual=8, long=300)), os.cpu_count() or 2)
    assert not broken, broken[0]


def test_replicas_do_not_repeat_without_end_what_late_ones_have_counted() -> None:
    """In this world, a replica of each stage is late once, after it has counted some microbatches."""
    assert step_seeds.one(2337, schedule=ScheduleName.ZERO_BUBBLE)["ended: all committed"]


def caught(make: type[StepProtocol] = StepProtocol, seeds: int = 600, **world: Any) -> bool:
    """Whether any of the first seeds breaks the contract."""
    for seed in range(seeds):
        try:
            step_seeds.one(seed, make, **world)
        except Violation:
            return True
    return False


def caught_in(story: type[Story]) -> bool:
    """Whether an arranged story breaks the contract, which it does not by itself."""
    for layout, seed in itertools.product(([3], [2, 2]), range(4)):
        try:
            story(seed, layout).ends_well()
        except Violation:
            return True
    return False


@pytest.fixture
def planted(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    """Replace correct code by a bug, for one test."""
    with monkeypatch.context() as context:
        yield context


def test_a_commit_without_a_quorum_is_caught(planted: pytest.MonkeyPatch) -> None:
    planted.setattr(CommittedView, "quorum", property(lambda view: len(view.members) if view.number == 0 else 1))
    with pytest.raises(Violation, match=r"commits another step 2|takes decision 4 with other assignments"):
        OnlyTheLeaderKnows(0, [3]).ends_well()


def test_a_leader_that_ignores_accepted_proposals_is_caught(planted: pytest.MonkeyPatch) -> None:
    planted.setattr(PaxosInstance, "_highest", lambda self: None)
    assert caught_in(OnlyTheLeaderKnows)


def test_two_leaders_that_are_followed_are_caught(planted: pytest.MonkeyPatch) -> None:
    right = PaxosInstance.on_accept

    def propose(self: PaxosInstance, sender: str, message: Accept) -> Accepted | BallotRejected | None:
        self.promised = min(self.promised, message.ballot)
        return right(self, sender, message)

    def lead(self: PaxosInstance, sender: str, message: Any, report: Any) -> Promise:
        return Promise(self.slot, message.ballot, None, report)

    planted.setattr(PaxosInstance, "on_accept", propose)
    planted.setattr(PaxosInstance, "on_prepare", lead)
    assert caught_in(OnlyTheLeaderKnows)


def test_applying_a_prepared_average_is_caught(planted: pytest.MonkeyPatch) -> None:
    right = PlanFollower.send_prepared

    def eager(self: PlanFollower, order: Any, digest: str, sum_of_squares: float, sums: Any = ()) -> None:
        right(self, order, digest, sum_of_squares)
        done = self._averaging.completed
        if done is not None:
            self._context.out.append(effects.ApplyUpdate(self._context.step, done.average, 1.0))

    planted.setattr(PlanFollower, "send_prepared", eager)
    assert caught(seeds=20)


def test_a_microbatch_that_two_replicas_count_is_caught(planted: pytest.MonkeyPatch) -> None:
    from actors.steps.pipeline.counted_microbatches import CountedMicrobatches
    from actors.steps.rounds import averages

    planted.setattr(CountedMicrobatches, "to_reset", lambda self, lateness: set())
    planted.setattr(averages, "disagreement", lambda *given, **more: "")
    assert caught()


def test_a_lost_microbatch_that_is_not_repeated_is_caught(planted: pytest.MonkeyPatch) -> None:
    from actors.steps.pipeline.counted_microbatches import CountedMicrobatches
    from actors.steps.rounds import averages

    right = CountedMicrobatches.missing
    planted.setattr(
        CountedMicrobatches,
        "missing",
        lambda self, indices: [i for i in right(self, indices) if i not in self.ever_counted],
    )
    planted.setattr(averages, "disagreement", lambda *given, **more: "")
    assert caught()


def test_counting_while_averaging_is_caught(planted: pytest.MonkeyPatch) -> None:
    from actors.steps.rounds import averages

    planted.setattr(averages, "disagreement", lambda *given, **more: "")
    planted.setattr(PlanFollower, "exported", _export_whatever)
    planted.setattr(ShardQueue, "paused", property(lambda self: False, lambda self, value: None), raising=False)
    assert caught_in(Stray)


def _export_whatever(self: PlanFollower, event: events.GradientExported) -> None:
    if self._averaging.awaits(event.number) and event.step == self._context.step:
        self._averaging.exported(event.values)
        self.report_average()


@pytest.mark.slow
def test_the_minority_of_a_partition_pauses_and_returns() -> None:
    world = StepWorld(5, [3, 3, 3], trace=Trace(), steps=40)
    world.run(8.0)
    minority = ("s0r0", "s1r0", "s2r0", "s2r1")
    world.begin(WorldFault(8.0, "partition", minority, 30.0))
    world.run(30.0)
    cut = {name: world.named(name).core.step for name in minority}
    ahead = max(world.decided)
    assert ahead > max(cut.values()) + 1, "the majority goes on"
    assert all(world.named(name).core.paused for name in minority)
    assert {name for _, name, kind, _ in world.said if kind == "paused"} >= set(minority)
    world.run(30.0)
    assert all(world.named(name).core.is_voter for name in minority), "they are back by themselves"
    assert world.settle(300) == ""


def test_three_equal_partitions_pause_and_all_continue() -> None:
    world = StepWorld(6, [3, 3, 3], trace=Trace(), steps=8)
    world.run(6.0)
    for replica in range(3):
        world.begin(WorldFault(6.0, "partition", tuple(f"s{stage}r{replica}" for stage in range(3)), 25.0))
    before = max(world.decided)
    world.run(24.0)
    assert max(world.decided) <= before + 1, "no side has a majority"
    assert world.settle(300) == ""
    assert len(world.finished) == 9


def test_a_slower_replica_gets_less_work() -> None:
    world = StepWorld(5, [1, 2], trace=Trace(), steps=12, num_microbatches=12, validate_every=0, rebalance=False)
    slow = world.named("s1r0")
    world.shards.engines[slow.peer].speed = 6.0
    world.run(400)
    record = world.decided[max(step for step in world.decided if world.decided[step].tokens)]
    assert len(record.counted["s1r0"]) < 4


def two_die(seed: int, told: bool, names: tuple[str, str] = ("s2r1", "s1r2")) -> StepWorld:
    """A world in which two die in the middle of a long step; `told`: whether the mesh declares them dead."""
    world = StepWorld(
        seed, [4, 4, 4], Quality(0.05, 0.03), Trace(), num_microbatches=96, compute_s=0.5, steps=2, max_in_flight=6
    )

    def die(name: str) -> None:
        world.crash(world.named(name))
        if told:
            world.peers.review()

    for second, name in enumerate(names):
        world.kernel.at(8 + second + seed / 2, die, name)
    return world


def resets(seed: int, *names: str) -> int:
    """How often a replica discards all its gradients when these two die."""
    world = two_die(seed, True, (names[0], names[1]))
    assert world.settle(200) == ""
    return world.notes["reset"]


@pytest.mark.slow
def test_repeated_microbatches_go_to_the_replicas_that_counted_them(planted: pytest.MonkeyPatch) -> None:
    """Even if the leader does not know that yet; else one microbatch too many costs all gradients of a replica."""
    assert [resets(seed, "s2r1", "s1r2") for seed in some_seeds(8)] == [0] * len(some_seeds(8))
    planted.setattr(Planner, "_holders", lambda self, key: ("", "", ""))
    with pytest.raises(Violation, match="did not finish"):  # replicas reset each other again and again
        resets(0, "s2r1", "s1r2")


@pytest.mark.slow
def test_microbatches_of_a_dead_origin_keep_their_replicas() -> None:
    assert [resets(seed, "s0r1", "s0r3") for seed in some_seeds(8)] == [0] * len(some_seeds(8))


RETURNS = [(2, 26.75, "s1r0"), (7, 28.0, "s1r2"), (9, 18.43, "s0r1"), (11, 25.62, "s0r0"), (14, 22.47, "s0r0")]
"""Seed, second and name of a participant that dies. After its return it leads a step whose plan it has not received."""


def returning(seed: int, second: float, name: str) -> int:
    """How often a replica discards all its gradients when this participant dies and returns after 10 s."""
    changes = {"steps": 10, "num_microbatches": 24, "max_in_flight": 6, "validate_every": 0, "rebalance": False}
    world = StepWorld(seed, [3, 3], Quality(0.02, 0.02), Trace(), **changes)
    world.kernel.at(second, world.begin, WorldFault(second, "kill", (name,), 10.0))
    assert world.settle(600) == ""
    return world.notes["reset"]


@pytest.mark.slow
def test_a_leader_continues_with_the_newest_plan_that_a_member_knows(planted: pytest.MonkeyPatch) -> None:
    assert [returning(*given) for given in RETURNS] == [0] * len(RETURNS)
    report = SelfReport.report
    planted.setattr(SelfReport, "report", lambda self: replace(report(self), last_plan=(0, 0, 0)))
    assert any(returning(*given) for given in RETURNS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [3, 5, 8])
def test_two_silent_replicas_that_are_not_declared_dead_do_not_stop_the_run(seed: int) -> None:
    """Plans change more and more slowly, so silent replicas are replaced, and left out if they do not reset."""
    world = two_die(seed, told=False)
    assert world.settle(4000) == ""
    assert world.notes["view"] == 0 and world.notes["slow"] > 0


def test_members_that_all_restart_without_disks_do_not_begin_another_run() -> None:
    world = StepWorld(7, [2, 2], trace=Trace())
    world.run(8.0)
    committed = dict(world.decided)
    for node in list(world.nodes.values()):
        world.begin(WorldFault(8.0, "kill", (node.name,), 2.0))
    world.run(200.0)
    assert world.decided == committed


@pytest.mark.slow
@pytest.mark.parametrize("pair", [("s0r0", "s0r1"), ("s0r0", "s1r0"), ("s1r0", "s2r0"), ("s0r0", "s2r0")], ids=str)
def test_two_members_that_cannot_reach_each_other_do_not_stop_the_others(pair: tuple[str, str]) -> None:
    """As behind routers that do not connect some pairs: no one is dead, so no one leaves the view."""
    world = StepWorld(1, [3, 3, 3], trace=Trace(), steps=16, validate_every=0, num_microbatches=9, rebalance=False)
    world.run(4.0)
    world.begin(WorldFault(4.0, "pair", pair, 1e9))
    assert world.settle(1000) == ""
    times = [world.committed_at[step] for step in sorted(world.committed_at)]
    between = sorted(after - before for before, after in itertools.pairwise(times))
    assert between[len(between) // 2] < 2 * between[1], "most steps take as long as undisturbed ones"
    assert not any(kind == "view" and "without" in text for _, _, kind, text in world.said)
