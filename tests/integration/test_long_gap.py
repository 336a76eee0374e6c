"""The owner of a run that is not hosted sleeps through more changes of view than its guests keep in memory."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from actors.participant.decision_history import DecisionHistory
from actors.steps.shared.effects import DecisionTaken
from orchestrator.artifacts.seals.doubts import newest_undoubted
from orchestrator.trustees.stored_runs import StoredRuns
from tests.integration.sealed_world import Training

pytestmark = pytest.mark.slow


def wake_up_late(folder, monkeypatch):
    """Return the slots that the owner has learned, the commit at which it woke, and the newest proven checkpoint."""
    monkeypatch.setattr("actors.steps.consensus.proof.MAX_VIEW_CHANGES", 2)
    monkeypatch.setattr("actors.steps.consensus.proof.MAX_RECENT", 4)
    monkeypatch.setattr("actors.steps.consensus.missed_decisions.STORED_PAGE", 4)
    training, slots = Training(folder, f"{folder}/store"), []
    with training.world([1, 1], train={"steps": 300, "num_microbatches": 2}, keep_last=1) as world:
        founders = world.up()
        world.watch = lambda home, one: (
            home is founders[0] and isinstance(one, DecisionTaken) and slots.append(one.proven.decision.slot)
        )

        def newest():
            return world.invariants.decisions[max(world.invariants.decisions)]

        def until(condition):
            def look():
                world.kernel.run(world.now + 0.5)
                world.problems[:] = [one for one in world.problems if "lacks the records" not in one]  # see `slots`
                world.check()
                return condition()

            assert any(look() for _ in range(400))

        def until_members(*homes):
            until(lambda: {one.peer_id for one in newest().members} == {home.peer for home in homes})

        until(lambda: 2 in world.invariants.steps)
        *others, last = (world.arrive(f"g{n}", checkpoint=replace(world.spec.checkpoint, url="")) for n in range(4))
        until_members(*founders, *others, last)
        for home in founders:
            world.pause(home, 1e9)
        until_members(*others, last)
        for _ in range(2):
            world.crash(last)
            until_members(*others)
            world.restart(last)
            until_members(*others, last)
        for home in founders:
            world._resume(home, home.loop)
        woke = newest().step
        until(lambda: newest().newest_checkpoint[1] > woke)
        first = newest().newest_checkpoint[1]
        until(lambda: newest().newest_checkpoint[1] > first + 2)
        training._secrets.update(world._secrets)
    doubt = partial(StoredRuns(training.store, training.signatures).doubt, user=str)
    return slots, woke, newest_undoubted(training.store, doubt, (), "")[0].id.commit


def test_the_owner_fetches_every_decision_and_later_checkpoints_are_proven(tmp_path, monkeypatch):
    slots, woke, proven = wake_up_late(tmp_path, monkeypatch)
    assert slots == list(range(1, len(slots) + 1)) and proven > woke


def test_the_last_proven_checkpoint_stays_if_nobody_has_the_missed_decisions(tmp_path, monkeypatch):
    monkeypatch.setattr(DecisionHistory, "add", lambda self, proven: None)
    slots, woke, proven = wake_up_late(tmp_path, monkeypatch)
    assert len(slots) < slots[-1] and 2 <= proven < woke
