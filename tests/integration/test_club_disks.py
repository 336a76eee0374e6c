"""The members' disks fail, fill up and lose power: in virtual time, with the shipped settings and real folders."""

from __future__ import annotations

import asyncio
import itertools
import os
import stat
from dataclasses import replace

import pytest

from actors.participant import keeping_driver
from actors.run_events.participant import StateDropped
from actors.steps.shared.effects import Notify
from orchestrator.environment.output.console import PlainConsole
from orchestrator.telemetry.terminal.status_view import render_status
from orchestrator.testing.process_loop import ProcessKilledError
from tests.effort import by_effort
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow


def club(world=ClubWorld, **checkpoint):
    """Three homes without snapshots, so that only checkpoints bring them back."""
    spec = club_spec(3, 20)
    spec = replace(
        spec,
        train=replace(spec.train, local_snapshot_interval=0),
        checkpoint=replace(spec.checkpoint, interval=2, **checkpoint),
    )
    return world(0, (1, 1, 1), spec, compute_s=1.0, trace=Trace())


def saved(world):
    return max((one.id.commit for one in world.checkpoints()), default=0)


def said(home):
    return " ".join(event.detail for event in home.runtime.status().events)


def power_cut(world):
    for home in world.up():
        world.crash(home, machine=True)


def comes_back(world):
    """Return the step from which the run goes on, when it has saved a further checkpoint."""
    before = saved(world)
    for home in world.homes.values():
        world.switch_on(home)
    world.until(lambda: world.newest.rollbacks and saved(world) > before, 120, "a checkpoint after the rollback")
    return world.newest.rollbacks[-1][1]


def survives_a_cut_at(write):
    """Cut the power in the middle of a write after the first checkpoint. Return the newest checkpoint at that time."""
    with club(keep_last=1) as world, pytest.MonkeyPatch.context() as patch:
        world.until(lambda: saved(world) and world.step > 2, 300)
        writes = itertools.count()

        def sync(handle):
            if stat.S_ISREG((found := os.fstat(handle)).st_mode) and next(writes) == write:
                os.ftruncate(handle, max(0, found.st_size - 7))
                world.invariants.not_saved(world.named(asyncio.get_running_loop().name).peer)  # it may be a vote
                power_cut(world)
                raise ProcessKilledError

        patch.setattr(os, "fsync", sync)
        world.until(lambda: not world.up(), 300)
        newest = saved(world)
        assert comes_back(world) >= max(2, newest - 2), f"write {write}"
        return newest


def test_the_run_goes_on_after_a_power_cut_at_each_write():
    """That includes the deletion of the checkpoint before. The world compares all later steps with one process."""
    writes = itertools.count(0, by_effort(quick=40, usual=18, long=1))
    assert next(one for one in writes if survives_a_cut_at(one) > 4) > 40


def test_a_damaged_copy_is_replaced_by_the_other_one():
    with club() as world:
        world.until(lambda: saved(world) and world.step > 2, 300)
        power_cut(world)
        home = world.named("s1r0")
        for path in home.folder.rglob("*.distcp"):
            path.write_bytes(path.read_bytes()[::-1])
        assert comes_back(world) == 2
        assert "damaged" in said(home)


def test_others_keep_the_copies_that_a_quota_has_no_room_for():
    class SmallDisk(ClubWorld):
        def _start(self, home, first):
            if home.name == "s1r0":
                home.spec = replace(home.spec, limits=replace(home.spec.limits, disk_gb=1e-9))
            super()._start(home, first)

    with club(SmallDisk) as world:
        world.until(lambda: saved(world) >= 6, 300)
        home = world.named("s1r0")
        assert world.copies(world.checkpoints()[0]) == 2
        assert {path.parent.name for path in home.folder.rglob("*.distcp")} == {"stage-0001"}
        assert "limits.disk_gb" in said(home)


def test_a_rollback_is_not_reported_as_a_failure_of_the_machines_that_stayed():
    with club() as world:
        events = []
        world.watch = lambda home, effect: isinstance(effect, Notify) and events.append(effect.event)
        world.until(lambda: saved(world) and world.step > 2, 300)
        world.crash(world.named("s1r0"), machine=True)
        comes_back(world)
    assert {one.planned for one in events if isinstance(one, StateDropped)} == {True}


def test_sites_with_different_stores_say_so_before_the_first_step(tmp_path):
    class OwnFolders(ClubWorld):
        def _start(self, home, first):
            self.spec = replace(self.spec, checkpoint=replace(self.spec.checkpoint, url=str(tmp_path / home.name)))
            claim = next((tmp_path / "s0r0" / "runs").glob("*.json"))
            self.store(home).put(f"runs/{claim.name}", claim.read_bytes())  # each driver claims its own folder
            super()._start(home, first)

    with club(OwnFolders, url=str(tmp_path / "s0r0"), keepers=0) as world:
        world.may_end = True
        world.until(lambda: all(home.runtime and home.runtime.failure for home in world.up()), 60)
        assert "do not see the same checkpoint.url" in world.up()[0].runtime.failure and world.step == 0


def whole(world):
    return [one.id.commit for one in world.checkpoints() if world.copies(one)]


def flip_a_bit(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize("is_full", [False, True])
def test_the_club_goes_on_from_restored_folders_that_alone_have_a_whole_checkpoint(is_full):
    """It is older than all that the newest decision names."""
    with club() as world:
        lost = list(world.homes.values())[:2]
        world.until(lambda: saved(world) and world.step > 2, 300)
        copies = [world.back_up(home) for home in lost]
        world.until(lambda: saved(world) >= 12 and world.step > 12, 300)
        for home, copy in zip(lost, copies, strict=True):
            world.restore(home, copy)
            home.spec = replace(home.spec, limits=replace(home.spec.limits, disk_gb=1e-9 * is_full))
        assert whole(world) == [2]
        for home in lost:
            world.switch_on(home)
        world.run(30)
        assert whole(world) == [2]
        world.until(lambda: world.step == 3, 300, "a step after the restored checkpoint")
        assert world.newest.rollbacks[-1][1] == 2


def test_the_club_returns_to_an_older_checkpoint_if_the_last_copy_of_a_stage_is_damaged():
    with club() as world:
        world.until(lambda: saved(world) == 4 and world.step > 4, 300)
        world.wipe(world.named("s1r0"))
        (path,) = world.folder.glob("*/kept.checkpoints/t0000-c0000000004/stage-0001/*-00000.distcp")
        flip_a_bit(path)
        world.arrive("new", mesh=replace(world.spec.mesh, stage=1))
        world.until(lambda: not path.exists(), 120, "a verification because of the newcomer's request")
        world.until(lambda: any(one.runtime.status().copies[1:2] == (0,) for one in world.up()), 30, "the status")
        world.until(lambda: world.step == 3, 900, "a step after the older checkpoint")
        assert world.newest.rollbacks[-1][1] == 2


def test_keepers_find_and_repair_damage_in_files_that_nobody_asks_for(monkeypatch):
    monkeypatch.setattr(keeping_driver, "VERIFY_S", 60.0)
    with club() as world:
        world.until(lambda: saved(world) == 4 and world.step > 4, 300)
        home = world.named("s0r0")
        world.shut_down(next(one for one in world.up() if not list(one.folder.rglob("stage-0000/*.distcp"))))
        good = {path: path.read_bytes() for path in home.folder.rglob("t0000-c0000000002/stage-0000/*")}
        for path in good:
            flip_a_bit(path)
        world.until(lambda: all(one.exists() and one.read_bytes() == good[one] for one in good), 120, "the repair")
        assert len(good) > 1 and "damaged" in said(home)
        status = home.runtime.status()
        assert sorted(status.copies) == [1, 1, 2]
        console = PlainConsole(width=200, record=True)
        console.print(render_status(status))
        assert f"checkpoint {saved(world)} within reach: stage 0: 2, " in console.export_text()
