"""A stage that loses everybody, and votes that outlive their processes."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accept, Prepare, Promise
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.consensus.timeline import plausible_rollbacks, rollback_error, step_id, timeline_of
from actors.steps.recovery.local_snapshots import LocalSnapshots
from actors.steps.shared.step_state import StepContext
from orchestrator.testing.faults import WorldFault
from sharding.train_config import LostStagePolicy
from tests.effort import some_seeds
from tests.worlds.steps import seeds as step_seeds
from tests.worlds.steps.setups import changed_setup
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace, Violation


def dies(world: StepWorld, stage: int, seconds: float) -> None:
    """All replicas of a stage crash; they are back after `seconds`, 0 for never."""
    for name in [node.name for node in world.nodes.values() if world.stage(node) == stage and node.name[:2] != "sp"]:
        world.begin(WorldFault(world.now, "kill", (name,), seconds))


def dies_after(world: StepWorld, stage: int, step: int) -> None:
    """The same once a step is decided (again); comes back when the run has returned."""
    before = len(world.invariants.rollbacks)
    while world.decided.get(step) is None or world.decided[step].era < before:
        world.run(0.1)
    dies(world, stage, 2.0)
    while len(world.invariants.rollbacks) == before:
        world.run(0.1)
        assert world.now < 1000.0


def texts(world: StepWorld, kind: str) -> list[str]:
    """What was said of that kind."""
    return [text for _, _, said, text in world.said if said == kind]


@pytest.mark.slow
@pytest.mark.parametrize("layout", [[1, 1], [2, 2], [2, 2, 2], [3, 1]], ids=str)
def test_a_run_returns_to_a_commit_of_which_all_stages_have_snapshots(layout: list[int]) -> None:
    for seed in some_seeds(6):
        world = StepWorld(seed, layout, trace=Trace(), steps=12, snapshot_interval=3, validate_every=0)
        while len(world.decided) < 8:
            world.run(0.1)
        dies(world, len(layout) - 1, 3.0)
        assert world.settle(1000) == "", f"seed {seed}"
        ((step, commit),) = world.invariants.rollbacks
        assert commit % 3 == 0 and 0 < step - commit <= 3, "the newest that was kept"
        assert sorted(world.decided) == list(range(13))
        assert [world.decided[number].era for number in range(13)] == [number >= commit for number in range(13)]
        for node in world.nodes.values():
            assert world.invariants.model.matches(
                world.stage(node), 12, world.shards.engines[node.peer].parameters, world.invariants.rollbacks
            )


@pytest.mark.slow
def test_a_run_can_roll_back_more_than_once() -> None:
    world = StepWorld(3, [2, 2], trace=Trace(), steps=40, snapshot_interval=4, validate_every=0)
    for stage, after in ((1, 6), (0, 11), (1, 19)):
        dies_after(world, stage, after)
    assert world.settle(1000) == ""
    assert len(world.invariants.rollbacks) == 3


def test_without_snapshots_a_run_pauses_and_says_what_is_missing() -> None:
    world = StepWorld(1, [2, 2], trace=Trace(), steps=12, snapshot_interval=3, validate_every=0)
    while len(world.decided) < 8:
        world.run(0.1)
    dies(world, 1, 1.0)
    for peer in [node.peer for node in world.nodes.values() if world.stage(node) == 1]:
        world.disks.snapshots.pop(peer)  # their disks are gone, but not their votes
    assert world.settle(1000) == "stage lost"
    assert any("no reachable participant has a snapshot of stage 1" in text for text in texts(world, "paused"))


def test_a_damaged_snapshot_is_skipped_for_the_one_before() -> None:
    world = StepWorld(2, [1, 1], trace=Trace(), steps=12, snapshot_interval=2, validate_every=0)
    while len(world.decided) < 9:
        world.run(0.1)
    last = world.named("s1r0")
    newest = max(world.disks.snapshots[last.peer])
    world.disks.damaged.add((last.peer, newest))
    dies(world, 1, 2.0)
    assert world.settle(1000) == ""
    assert [commit for _, commit in world.invariants.rollbacks] == [newest[2], newest[2] - 2]


def test_the_policy_stop_ends_the_run_with_the_reason() -> None:
    world = StepWorld(4, [2, 2], trace=Trace(), steps=12, snapshot_interval=3, on_stage_lost=LostStagePolicy.STOP)
    while len(world.decided) < 5:
        world.run(0.1)
    dies(world, 1, 2.0)
    world.run(100.0)
    assert len(world.failures) == 4
    assert all("all replicas of stage 1 are lost" in reason for reason in world.failures.values())


def test_an_unreachable_stage_is_awaited() -> None:
    world = StepWorld(5, [2, 3], trace=Trace(), steps=12, snapshot_interval=3, on_stage_lost=LostStagePolicy.STOP)
    world.run(4.0)
    world.begin(WorldFault(4.0, "partition", ("s0r0", "s0r1"), 60.0))
    assert world.settle(1000) == ""
    assert world.invariants.rollbacks == ()


@pytest.mark.slow
def test_a_spare_follows_without_working_and_takes_over_the_stage() -> None:
    world = StepWorld(6, [2, 2], trace=Trace(), steps=30, snapshot_interval=0, on_stage_lost=LostStagePolicy.SPARE)
    world.run(3.0)
    for number in range(2):
        world.arrive(f"spare{number}", spare=True)
    world.peers.review()
    world.run(20.0)
    spares = {name for name in (node.name for node in world.nodes.values()) if name.startswith("spare")}
    assert {world.stage(world.named(name)) for name in spares} == {0, 1}, "one for each stage"
    newest = world.decided[max(world.decided)]
    assert spares <= newest.hashes.keys() and not any(newest.counted[name] for name in spares)
    before = max(world.decided)
    dies(world, 1, 0.0)
    world.run(60.0)
    assert max(world.decided) > before + 2 and world.invariants.rollbacks == ()
    keeper = next(name for name in spares if world.stage(world.named(name)) == 1)
    assert world.decided[before + 2].counted[keeper]
    assert world.settle(1000) == ""


@pytest.mark.slow
@pytest.mark.parametrize("layout", [[1, 1], [2], [3], [2, 2]], ids=str)
def test_votes_survive_their_processes(layout: list[int]) -> None:
    """All crash. No vote has to be removed."""
    for seed in range(4):
        world = StepWorld(seed, layout, trace=Trace(), steps=10, snapshot_interval=2)
        world.run(6.0)
        for node in list(world.nodes.values()):
            world.begin(WorldFault(6.0, "kill", (node.name,), 1.0 + world.kernel.rng.random()))
        assert world.settle(1000) == "", f"seed {seed}"


def test_two_processes_of_a_member_do_not_vote_differently() -> None:
    """What an acceptor has promised and accepted counts after a restart."""
    members = tuple(Voter(f"p{number}", 1, f"n{number}", 0) for number in range(3))
    decided, first, second = (Decision(slot, 1, members, step) for slot, step in ((4, 0), (5, 1), (5, 0)))
    owner = {ballot: decided.view.ballot_owner(5, ballot).peer_id for ballot in range(3)}
    acceptor = PaxosInstance("p0", 1, decided)
    report: Any = None
    assert acceptor.on_accept(owner[1], Accept(5, 1, first)) is not None
    again = PaxosInstance("p0", 1, decided)
    again.restore(acceptor.acceptor_state(0))
    assert not isinstance(again.on_prepare(owner[0], Prepare(5, 0, 1), report), Promise), "a lower ballot is refused"
    promise = again.on_prepare(owner[2], Prepare(5, 2, 1), report)
    assert (
        isinstance(promise, Promise) and promise.accepted is not None and promise.accepted.decision == first != second
    )


def caught(patch: pytest.MonkeyPatch, seeds: int) -> bool:
    """Whether any of the seeds in which a stage dies breaks the contract."""
    for seed in range(seeds):
        try:
            world, faults = step_seeds.build(seed)
            world.disks.durable, world.setup = True, changed_setup(world.setup, snapshot_interval=2)
            step_seeds.play(world, faults, step_seeds.FAULTS_S)
        except Violation, AssertionError:
            return True
    return False


@pytest.mark.slow
def test_a_process_that_forgets_its_vote_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PaxosInstance, "restore", lambda self, vote: None)
    monkeypatch.setattr(PaxosInstance, "_highest", lambda self: None)
    assert caught(monkeypatch, 400)


def test_using_a_snapshot_of_an_abandoned_timeline_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    everything = property(lambda self: tuple(sorted({commit for _, commit in self.saved.snapshots})))
    monkeypatch.setattr(StepContext, "rollback_candidates", everything)
    monkeypatch.setattr(LocalSnapshots, "tidy", lambda self: None)
    world = StepWorld(3, [2, 2], trace=Trace(), steps=30, snapshot_interval=3, validate_every=0)
    with pytest.raises((Violation, KeyError)):
        for stage, after in ((1, 8), (0, 8), (1, 8), (0, 8)):
            dies_after(world, stage, after)
        assert world.settle(1000) == ""


def test_timelines() -> None:
    rollbacks = ((10, 6), (9, 3), (20, 12))
    assert [timeline_of(rollbacks, commit) for commit in (2, 3, 4, 9, 12, 13)] == [0, 0, 2, 2, 2, 3]
    assert [timeline_of(rollbacks, commit, 7) for commit in (2, 9, 13)] == [7, 9, 10]
    assert step_id(3, 0) > step_id(2, 1 << 30)
    assert not rollback_error(rollbacks, 15, rollbacks, 16) and not rollback_error(
        rollbacks, 15, (*rollbacks, (15, 12)), 12
    )
    for proposed, step in ((rollbacks, 14), (rollbacks, 17), (rollbacks[:2], 15), ((*rollbacks, (15, 12)), 11)):
        assert rollback_error(rollbacks, 15, proposed, step)
    assert rollback_error((), 3, ((3, 4),), 4)
    assert plausible_rollbacks(rollbacks) and not plausible_rollbacks(((1, 2),)) and not plausible_rollbacks(((1, -1),))
