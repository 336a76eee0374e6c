"""A hosted training outlives its machines: in virtual time, with the shipped settings and real folders."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpoint.storage.store import Store
from tests.worlds.nights.seeds import one_seed
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.trace import Trace, Violation

pytestmark = pytest.mark.slow


def club(layout, **checkpoint):
    spec = club_spec(len(layout), 60)
    spec = replace(spec, checkpoint=replace(spec.checkpoint, **checkpoint))
    return ClubWorld(0, layout, spec, compute_s=0.5, trace=Trace())


def trains_on(world):
    reached = world.step
    world.until(lambda: world.step > reached + 1, 300, "further steps")


@pytest.mark.parametrize("at_once", [False, True])
def test_shutdowns_lose_no_step(at_once):
    with club((1, 1, 1)) as world:
        homes = list(world.homes.values())
        world.until(lambda: world.step >= 3, 300)
        for group in [homes] if at_once else [[one] for one in homes]:
            world.shut_down(*group)
        for home in reversed(homes):
            world.switch_on(home)
            world.run(20)
        trains_on(world)
        assert world.steps_lost == 0


def test_a_power_cut_of_all_goes_back_to_the_checkpoint_without_waiting_for_anybody():
    with club((1, 1, 1), interval=6) as world:
        world.until(lambda: world.step >= 8 and world.checkpoints(), 300)
        for home in world.up():
            world.crash(home, machine=True)
        for home in world.homes.values():
            world.switch_on(home)
        world.until(lambda: world.newest.rollbacks, 25, "the rollback")
        assert world.step == 6
        trains_on(world)


def every_manifest_has_its_copies(monkeypatch):
    """Look at all disks after each write, as after a power cut at that moment. Return the commits found each time."""
    with club((1, 1, 1), interval=4) as world:
        put, found = Store._put_local, []

        def put_and_look(*given, **named):
            put(*given, **named)
            found.append({one.id.commit: world.copies(one) for one in world.checkpoints()})

        monkeypatch.setattr(Store, "_put_local", put_and_look)
        world.until(lambda: found and 8 in found[-1], 900, "two checkpoints")
    assert all(copies >= 2 for one in found for copies in one.values()), "a manifest precedes its copies"
    return found


def test_a_checkpoint_is_on_two_disks_after_each_write(monkeypatch):
    found = every_manifest_has_its_copies(monkeypatch)
    later = found[next(at for at, one in enumerate(found) if one) :]
    assert len(later) > 20 and all(later)


def test_a_checkpoint_that_counts_before_it_is_copied_is_found(monkeypatch):
    monkeypatch.setattr("tests.worlds.runtime.club.KEEPERS", 1)
    with pytest.raises(AssertionError, match="precedes its copies"):
        every_manifest_has_its_copies(monkeypatch)


@pytest.mark.parametrize(
    ("seed", "days"),
    [
        (0, 1),
        (1, 1),
        pytest.param(2, 1, marks=pytest.mark.large),
        *(pytest.param(seed, 7, marks=pytest.mark.large) for seed in range(3)),
    ],
)
def test_a_step_follows_each_night(seed, days):
    reached = one_seed(seed, days, hour_s=30)
    assert any("longest wait for a step" in name for name in reached)


def test_the_nights_find_a_member_that_forgets_its_snapshots(monkeypatch):
    def forget(world, home):
        for path in [*home.folder.rglob("*.state"), *home.folder.rglob("*.distcp")]:
            path.write_bytes(b"")
        switch_on(world, home)

    switch_on = ClubWorld.switch_on
    monkeypatch.setattr(ClubWorld, "switch_on", forget)
    with pytest.raises(Violation):
        one_seed(0, 1, hour_s=60, ways=("power cut",))
