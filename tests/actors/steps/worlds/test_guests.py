"""Checkpoints while some members cannot use the store: they get none of that work."""

from __future__ import annotations

import pytest

from actors.steps.shared import events
from orchestrator.testing.faults import WorldFault
from sharding.train_config import LostStagePolicy
from tests.actors.steps.worlds.guests import GuestWorld
from tests.effort import some_seeds


def saved(run: GuestWorld) -> set[int]:
    return {commit for _, commit in run.store.complete}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "liars"), [("guest", 0), ("guest", 1), ("site", 0)])
def test_every_checkpoint_completes_with_members_that_have_no_store_also_if_they_lead(name: str, liars: int) -> None:
    closed_by = set()
    for steps in range(21, 24):  # members lead in turns
        run = GuestWorld(1, [1, 1], steps=steps, checkpoint_interval=7, compute_s=0.6, liars=liars)
        run.join(f"{name}0", f"{name}1", f"{name}2")
        assert run.settle(400) == ""
        assert {7, 14, steps} <= saved(run)
        assert run.committed_at[steps] - run.committed_at[steps - 1] < 20, "nobody waits for a timeout"
        closed_by.add(run.decided[steps].leader)
    assert closed_by - {"s0r0", "s1r0"}


@pytest.mark.slow
def test_a_stage_of_guests_is_reported_at_once_and_the_next_machine_with_a_store_mends_it() -> None:
    run = GuestWorld(1, [2, 1], steps=40, checkpoint_interval=20)
    run.join("guest0", "guest1")
    run.give(run.named("s1r0"), events.LeaveRequested("it wants to"))
    run.until(run.sentences)
    assert max(run.decided) < 19
    assert "stage 1 is held only by participants without checkpoint.url (guest" in run.sentences()[0]
    assert "join, with checkpoint.url set to it" in run.sentences()[0]
    run.until(lambda: 20 in run.decided)
    assert any("commit 20 cannot be written: stage 1 is held only" in text for text in run.sentences())
    run.join("guest2", store=True)
    assert run.settle(400) == ""
    assert saved(run) == {40}


@pytest.mark.slow
def test_the_last_replica_with_a_store_is_not_moved() -> None:
    for seed in some_seeds(3):
        run = GuestWorld(seed, [1, 1], rebalance=True, compute_s=0.6, checkpoint_interval=10)
        run.join("guest0")
        hosted = run.named("guest0").core.stage
        run.give(run.named(f"s{1 - hosted}r0"), events.LeaveRequested("it wants to"))
        run.until(lambda run=run: run.sentences("moved") or len(run.decided) > 20)
        run.run(20.0)
        assert (run.named(f"s{hosted}r0").core.stage, run.named("guest0").core.stage) == (hosted, 1 - hosted)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["s0r0", "s0r1"])
def test_others_write_for_a_member_whose_store_fails(name: str) -> None:
    run = GuestWorld(2, [2, 2], steps=12, checkpoint_interval=4, compute_s=1.0)
    run.locked_out.add(name)
    assert run.settle(400) == ""
    assert saved(run) == {4, 8, 12}
    assert set(run.sentences()) == {
        f"{name} cannot write to the checkpoint store, so others write in its place: access denied"
    }


def test_the_run_ends_without_waiting_if_the_store_fails_for_a_whole_stage() -> None:
    run = GuestWorld(2, [2, 2], steps=2)
    run.locked_out |= {"s1r0", "s1r1"}
    assert run.settle(40) == ""
    assert "the checkpoint of commit 2 cannot be written: access denied" in run.sentences()


@pytest.mark.slow
def test_a_run_with_guests_returns_to_a_checkpoint() -> None:
    for seed in some_seeds(4):
        run = GuestWorld(seed, [1, 1], steps=20, on_stage_lost=LostStagePolicy.ROLLBACK, compute_s=0.6, durable=True)
        run.join("guest0")
        run.until(lambda run=run: 9 in saved(run) and 10 in run.decided)
        run.begin(WorldFault(run.now, "kill", (f"s{1 - run.named('guest0').core.stage}r0",), 2.0))
        assert run.settle(1000) == "", f"seed {seed}"
        assert [commit for _, commit in run.invariants.rollbacks] == [9]
        assert (1, 20) in run.store.complete
