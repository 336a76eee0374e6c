"""Whole participants keep the checkpoint with the lowest validation loss, and stop when it no longer falls."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from actors.interface.spec import ParticipantSpec
from checkpoint.catalog import checkpoint_ids, newest_good
from checkpoint.config import CheckpointConfig
from checkpoint.storage.store import Store
from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.testing import shards as simulated_shards
from sharding.config import AveragingConfig
from tests.integration.helpers import spec
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.runtime.numpy_model import CountingTokens
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow

STOPS = {"steps": 60, "validate_every": 2, "patience": 3, "validation_microbatches": 2}


@pytest.fixture(autouse=True)
def overfitting(monkeypatch):
    """Training knows one text. Half of the held-out text continues otherwise, so its loss falls and then rises."""
    monkeypatch.setattr(CountingTokens, "microbatch", lambda self, step, index: self._count(0))
    monkeypatch.setattr(CountingTokens, "validation", lambda self, index: self._count(22 * index))


def slowly(run):
    return replace(run, optimizer=replace(run.optimizer, lr=0.05))


def finish(world):
    world.until(lambda: world.liveness.finished, 3000, "the end of the run")
    return next(reversed(world.invariants.decisions.values()))


def lowest(world):
    """The best validated commit of the training in one process."""
    best = 2 * int(np.argmin(world.reference.validation[::2]))
    assert 2 < best < 40
    return best


@pytest.mark.parametrize("liars", [0, 1])
def test_a_run_stops_after_its_patience_and_keeps_the_best_checkpoint_although_its_leader_dies(tmp_path, liars):
    run = slowly(spec(2, 2, CheckpointConfig(str(tmp_path), keep_last=1), **STOPS))
    with RuntimeWorld(0, [2, 2], replace(run, consensus=replace(run.consensus, liars=liars))) as world:
        best = lowest(world)
        world.until(lambda: best - 1 in world.invariants.steps, 600)
        leader = world.up()[0].participant.context.leader.peer_id
        world.crash(next(home for home in world.up() if home.peer == leader))
        assert finish(world).step == best + 3 * 2 + 1
    assert sorted(id.commit for id in checkpoint_ids(Store.open(str(tmp_path)))) == [best, best + 7]
    assert find_checkpoint(str(tmp_path)).manifest.id.commit == best
    assert newest_good(Store.open(str(tmp_path)))[0].ends_early


def test_a_store_that_is_slower_than_the_validations_gets_the_best_checkpoint_and_the_last(tmp_path, monkeypatch):
    monkeypatch.setattr(simulated_shards, "WRITE_S", 1.0)
    run = slowly(spec(2, 1, CheckpointConfig(str(tmp_path), interval=1, keep_last=1), **STOPS))
    with RuntimeWorld(0, [1, 1], run) as world:
        best = lowest(world)
        finish(world)
    assert sorted(id.commit for id in checkpoint_ids(Store.open(str(tmp_path)))) == [best, best + 7]
    assert find_checkpoint(str(tmp_path)).manifest.id.commit == best


def test_the_last_checkpoint_is_the_best_while_the_loss_falls(tmp_path):
    run = slowly(spec(2, 1, CheckpointConfig(str(tmp_path)), steps=3, validate_every=2, keep_best=True))
    with RuntimeWorld(0, [1, 1], run) as world:
        finish(world)
    manifest = find_checkpoint(str(tmp_path)).manifest
    assert (manifest.id.commit, manifest.ends_early) == (3, False)
    assert manifest.best.kept_loss == pytest.approx(world.reference.validation[3], rel=1e-5)


def test_a_run_without_checkpoints_stops_too():
    with RuntimeWorld(0, [1, 1], slowly(spec(2, 1, **STOPS))) as world:
        last = finish(world)
    assert (last.step, last.best.checkpoint) == (lowest(world) + 7, None)


def test_with_local_steps_a_run_stops_at_the_end_of_a_round(tmp_path):
    run = slowly(spec(2, 2, CheckpointConfig(str(tmp_path), keep_last=1), **STOPS))
    with RuntimeWorld(0, [2, 2], replace(run, averaging=AveragingConfig(interval=3, growth=0))) as world:
        last = finish(world)
    records = [one.record for one in world.invariants.decisions.values() if one.record]
    best = min(records, key=lambda one: one.validation_loss).step
    assert 0 < best == find_checkpoint(str(tmp_path)).manifest.id.commit == last.step - 9


@pytest.mark.parametrize("night_after", [0, 7])
def test_a_club_keeps_its_best_checkpoint_on_two_disks_through_a_power_cut(night_after, monkeypatch):
    without_averages = set()
    usual = ParticipantSpec.saves_averages

    def saves_averages(spec, commit, **named):
        if not (saves := usual(spec, commit, **named)):
            without_averages.add(commit)
        return saves

    monkeypatch.setattr(ParticipantSpec, "saves_averages", saves_averages)
    run = slowly(club_spec(3, 60))
    # The same rates. Only a version with another schedule than `constant` is stored without averages.
    run = replace(run, optimizer=replace(run.optimizer, schedule="cosine", min_lr_ratio=1.0))
    run = replace(run, train=replace(run.train, **STOPS), checkpoint=replace(run.checkpoint, keep_last=1))
    with ClubWorld(0, (1, 1, 1), run, compute_s=0.5, trace=Trace()) as world:
        best = lowest(world)
        world.until(lambda: world.step >= best + night_after, 900)
        for home in world.up():
            world.crash(home, machine=True)
        for home in world.homes.values():
            world.switch_on(home)
        assert finish(world).step == best + 7
        newest, *older = world.checkpoints()
        kept = next(one for one in older if one.id == newest.best.checkpoint)
        assert (kept.id.commit, newest.ends_early) == (best, True)
        assert kept.seal is not None and world.copies(kept) >= 2
        assert without_averages == {best + 7}
