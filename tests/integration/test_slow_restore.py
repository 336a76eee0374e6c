"""A club whose stages take long to load comes back, in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.interface import spec as specs
from actors.run_events.participant import StateDropped
from actors.steps.shared.effects import FetchCheckpoint, LoadSnapshot, Notify
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.runtime.numpy_shards import NumpyShardGroup
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow
RESTORE_S = 20 * 60
TWO_BILLION = 2_000_000_000 * specs.BYTES_PER_PARAMETER


def attempts_given_up(monkeypatch, *, snapshots):
    """Cut the power after a checkpoint, and return the missed deadlines until the club trains on."""
    submit = NumpyShardGroup.submit

    def load_slowly(shards, operation):
        if isinstance(operation, LoadSnapshot | FetchCheckpoint) and shards._spec.stage.index == 1:
            shards.pause(RESTORE_S)
        return submit(shards, operation)

    monkeypatch.setattr(NumpyShardGroup, "submit", load_slowly)
    spec = club_spec(3, 20)
    train = replace(spec.train, local_snapshot_interval=int(snapshots))
    spec = replace(spec, train=train, checkpoint=replace(spec.checkpoint, interval=4))
    with ClubWorld(0, (1, 1, 1), spec, compute_s=1.0, trace=Trace()) as world:
        events = []
        world.watch = lambda home, effect: isinstance(effect, Notify) and events.append(effect.event)
        world.until(lambda: world.checkpoints() and world.step == 6, 300)
        world.run(1.0)
        for home in world.up():
            world.crash(home, machine=True)
        for home in world.homes.values():
            world.switch_on(home)
        world.until(lambda: world.step > 7, 3 * RESTORE_S, "a step after the restore")
        assert world.now > RESTORE_S
        assert [back_to for _, back_to in world.newest.rollbacks] == ([] if snapshots else [4])
    return [event.reason for event in events if isinstance(event, StateDropped) and event.overdue]


@pytest.mark.parametrize("snapshots", [True, pytest.param(False, marks=pytest.mark.large)])
def test_a_large_stage_has_time_for_its_restore_at_the_first_attempt(monkeypatch, snapshots):
    monkeypatch.setattr(specs, "stage_bytes", lambda model, stage: TWO_BILLION)
    assert attempts_given_up(monkeypatch, snapshots=snapshots) == []


def test_a_restore_that_is_slower_than_its_size_explains_gets_twice_the_time_until_it_ends(monkeypatch):
    reasons = attempts_given_up(monkeypatch, snapshots=True)
    assert [reason.rpartition("waited ")[2] for reason in reasons] == ["240 s)", "480 s)", "960 s)"]
