"""Checkpoints of a run in virtual time: every stage complete and of one commit, or none, whichever participant dies."""

from __future__ import annotations

import re
from typing import Any

import pytest

from actors.steps.recovery.checkpoint_progress import CheckpointProgress
from actors.steps.recovery.part_writing import PartWriting
from actors.steps.shared import effects
from orchestrator.testing.faults import WorldFault
from sharding.train_config import LostStagePolicy
from tests.effort import by_effort, some_seeds
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace, Violation


def world(seed: int, layout: list[int], **changes: Any) -> StepWorld:
    """A run that saves."""
    values: dict[str, Any] = {"steps": 13, "checkpoint_interval": 3, "validate_every": 0, **changes}
    return StepWorld(seed, layout, trace=Trace(), **values)


@pytest.mark.slow
@pytest.mark.parametrize("layout", [[1], [2, 2], [1, 3, 2]], ids=str)
def test_every_due_checkpoint_is_written_in_as_many_parts_as_there_are_replicas(layout: list[int]) -> None:
    for seed in some_seeds(4):
        run = world(seed, layout, compute_s=1.0, rebalance=False)
        assert run.settle(1000) == ""
        wanted = {(0, 3), (0, 6), (0, 9), (0, 13)}
        assert wanted <= set(run.store.complete) <= wanted | {(0, 12)}, "the run's last commit is among them"
        assert all(run.store.counts[(0, 6), stage] == count for stage, count in enumerate(layout))


@pytest.mark.slow
def test_another_replica_writes_the_part_of_one_that_dies() -> None:
    taken = 0
    for seed in range(by_effort(quick=5, usual=5, long=20)):
        runs: list[StepWorld] = []

        def kill(name: str, effect: Any, runs: list[StepWorld] = runs) -> list[Any]:
            """The first writer of a part at s1r1 dies before it writes."""
            if name != "s1r1" or not isinstance(effect, effects.SavePart):
                return [effect]
            runs[0].begin(WorldFault(runs[0].now, "kill", (name,), 0.0))
            return []

        run = world(seed, [2, 2], steps=7, compute_s=3.0, meddle=kill)
        runs.append(run)
        run.run(200.0)
        taken += any("writes the part of s1r1" in text for _, _, kind, text in run.said if kind == "checkpoint")
        assert not run.failures
    assert taken


@pytest.mark.slow
def test_faults_while_saving_leave_only_complete_checkpoints() -> None:
    complete, seeds = 0, by_effort(quick=10, usual=10, long=60)
    for seed in range(seeds):
        run = world(seed, [2, 2], snapshot_interval=2)
        rng = run.kernel.rng
        for number in range(4):
            name = rng.choice([node.name for node in run.nodes.values()])
            kind = rng.choice(["kill", "freeze", "partition", "kill-shard"])
            fault = WorldFault(rng.uniform(4.0, 40.0) + number, kind, (name,), rng.uniform(1.0, 8.0))
            run.kernel.at(fault.at, run.begin, fault)
        assert run.settle(2000) == "", f"seed {seed}"
        complete += len(run.store.complete)
        for timeline, commit in run.store.complete:
            for stage in range(2):
                state = run.store.parts[(timeline, commit), stage, 0]
                assert int(state[-1]) == commit
    assert complete > seeds


@pytest.mark.slow
@pytest.mark.parametrize("layout", [[2, 2], [3, 3]], ids=str)
def test_a_holder_that_lost_its_commit_reports_it(layout: list[int]) -> None:
    """The first holder of the commit: it has a part to write, a stage to finalize, and the manifest to write."""
    for seed in some_seeds(8):
        run = world(seed, layout, steps=8, compute_s=1.0, rebalance=False)
        run.shards.load_s = 40.0
        while 2 not in run.decided:
            run.run(0.02)
        newest = max((node.core.context.decision for node in run.nodes.values()), key=lambda one: one.slot)
        run.shards.lose(run.nodes[min(newest.holders)], "killed")
        assert run.settle(1500) == ""
        assert (0, 3) in run.store.complete, f"seed {seed}"


def test_the_last_checkpoint_is_written_after_all_holders_of_its_stage_restarted() -> None:
    """They die when the last commit is on their disks, and no part of it in the store."""
    for seed in range(4):
        restarted: list[str] = []

        def hang(name: str, effect: Any, restarted: list[str] = restarted) -> list[Any]:
            """Parts of stage 1 are not written before its replicas restart."""
            return [effect] if restarted or name[:2] == "s0" or not isinstance(effect, effects.SavePart) else []

        run = world(seed, [2, 2], steps=4, snapshot_interval=1, meddle=hang)
        while 3 not in run.decided:
            run.run(0.02)
        run.run(1.5)
        for name in ("s1r0", "s1r1"):
            restarted.append(name)
            run.begin(WorldFault(run.now, "kill", (name,), 2.0))
        assert run.settle(1500) == ""
        assert run.store.complete[-1:] == [(0, 4)], f"seed {seed}"


@pytest.mark.slow
def test_a_change_of_view_right_after_the_commit_costs_no_checkpoint() -> None:
    for seed in some_seeds(8):
        run = world(seed, [2, 3], steps=8, rebalance=False)
        while 2 not in run.decided:
            run.run(0.02)
        run.begin(WorldFault(run.now, "kill", ("s1r2",), 0.0))
        assert run.settle(1500) == ""
        assert (0, 3) in run.store.complete, f"seed {seed}"


@pytest.mark.slow
def test_a_lost_stage_is_restored_from_the_newest_checkpoint() -> None:
    for seed in some_seeds(6):
        run = world(seed, [2, 2], steps=20, on_stage_lost=LostStagePolicy.ROLLBACK, compute_s=0.6)
        while (0, 6) not in run.store.complete:
            run.run(0.1)
        for name in ("s1r0", "s1r1"):
            run.begin(WorldFault(run.now, "kill", (name,), 2.0))
        assert run.settle(1000) == "", f"seed {seed}"
        ((step, commit),) = run.invariants.rollbacks
        assert commit % 3 == 0 and commit >= 6 and step >= commit
        assert any(timeline == 1 for timeline, _ in run.store.complete), "written after the rollback"


def test_without_a_checkpoint_the_policy_rollback_waits_and_says_so() -> None:
    run = world(1, [1, 1], checkpoint_interval=0, on_stage_lost=LostStagePolicy.ROLLBACK)
    while len(run.decided) < 4:
        run.run(0.1)
    run.begin(WorldFault(run.now, "kill", ("s1r0",), 2.0))
    assert run.settle(1000) == "stage lost"
    assert any(
        "there is no checkpoint that all participants can use" in text
        for _, _, kind, text in run.said
        if kind == "paused"
    )


def test_a_run_begins_with_a_checkpoint() -> None:
    first = world(3, [2, 2], steps=7)
    assert first.settle(1000) == ""
    run = world(4, [2, 2], steps=12, first_commit=7, first_timeline=1, resumed_timeline=0)
    run.store.parts, run.store.complete = first.store.parts, first.store.complete
    run.store.counts = first.store.counts
    run.invariants.model = first.invariants.model
    assert run.settle(1000) == ""
    assert sorted(run.decided) == list(range(7, 13))
    assert (1, 12) in run.store.complete


def test_a_run_with_an_unusable_checkpoint_does_not_begin() -> None:
    run = world(4, [2, 2], steps=12, first_commit=6, first_timeline=1, resumed_timeline=0)
    run.run(60.0)
    assert not run.decided
    for reason in run.failures.values():
        assert "lost" not in reason and re.match(r"no replica of stage \d can use the checkpoint of commit 6: ", reason)
    assert len(run.failures) == 4


def test_a_checkpoint_of_another_commit_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """A planted bug: a part is written when its commit is over."""
    right = PartWriting.write

    def late(self: PartWriting, now: CheckpointProgress, part: int) -> None:
        right(self, now, part)
        effect = self._context.out.pop()
        assert isinstance(effect, effects.SavePart)
        self._context.out.append(effects.SavePart(effect.timeline, effect.commit - 1, part, effect.parts))

    monkeypatch.setattr(PartWriting, "write", late)
    with pytest.raises(Violation):
        world(1, [2, 2]).settle(1000)
