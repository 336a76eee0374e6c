"""When the cause of a failure ends, a run of whole participants recovers by itself."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from pathlib import Path

import pytest

from actors.steps.shared.setup import ConsensusConfig
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.format.errors import StoreError
from checkpoint.storage.store import Store
from sharding.config import AveragingConfig
from tests.integration.helpers import assert_trained, committed
from tests.integration.sealed_world import Training
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("sleeps", "restarts"), [("s1r0", "s0r0"), ("s0r0", "s1r0")])
def test_a_round_goes_on_after_one_home_has_slept_and_the_other_has_restarted(sleeps: str, restarts: str) -> None:
    """The sleeper keeps its inner steps, while the other home begins the round again."""
    spec = base_spec(2, 1, steps=16, num_microbatches=2, validate_every=0, local_snapshot_interval=8)
    spec = replace(spec, averaging=AveragingConfig(8, growth=0.0), consensus=ConsensusConfig(0, 0.02))
    with RuntimeWorld(0, [1, 1], spec, engine=NumpyEngine) as world:
        sleeper, other = world.named(sleeps), world.named(restarts)
        world.until(lambda: 7 in world.invariants.steps and sleeper.participant.step >= 13, 600)
        world.pause(sleeper, 40)
        world.crash(other, machine=True)
        world.run(20)
        world.restart(other)
        assert world.until(lambda: 15 in world.invariants.steps, 300, must=False)


@pytest.mark.parametrize("remedy", ["the store returns", "another member comes"])
def test_a_rollback_keeps_its_checkpoint_while_the_store_fails(remedy: str, tmp_path: Path, monkeypatch) -> None:
    training, usual, failures = Training(tmp_path, f"{tmp_path}/store"), Store._repeat, []
    train = {"steps": 10, "local_snapshot_interval": 0, "on_stage_lost": "rollback"}
    with training.world([1, 1], train=train) as world:
        training.serve(world, 0, 1)
        committed(world, 1)
        third = world.arrive("third")
        committed(world, 7)
        world.crash(world.named(f"s{1 - third.participant.stage}r0"), machine=True)
        spare, context = world.arrive("spare"), third.participant.context

        def failing(store, doing, operation):
            if asyncio._get_running_loop() is spare.loop and context.decision.rollbacks and "reading" in doing:
                failures.append(doing)
                raise StoreError("timed out.")
            return usual(store, doing, operation)

        monkeypatch.setattr(Store, "_repeat", failing)
        world.until(lambda: len(failures) >= 4, 900, "several attempts")
        assert [commit for _, commit in context.decision.rollbacks] == [6]
        if remedy == "the store returns":
            monkeypatch.setattr(Store, "_repeat", usual)
        else:
            world.arrive("other")
        assert world.settle(900) == ""
        assert {commit for _, commit in context.decision.rollbacks} == {6}
        assert_trained(world)


@pytest.mark.parametrize("refused", ["the writes of one stage", "deletions"])
def test_checkpoints_succeed_again_after_a_failure_has_filled_the_store(refused: str, tmp_path: Path, monkeypatch):
    training, put, delete = Training(tmp_path, f"{tmp_path}/store"), Store._put_local, Store.delete

    def used(folders: str = "t0*") -> int:
        return sum(one.stat().st_size for one in tmp_path.glob(f"store/{folders}/stage-*/*"))

    def limited_put(store, path, data, **options):
        if refused == "the writes of one stage" and "stage-0001" in path:
            raise PermissionError("the credentials have expired")
        if "stage-" in path and used() + len(data) > room:
            raise OSError(errno.ENOSPC, "No space left on device")
        put(store, path, data, **options)

    def limited_delete(store, paths):
        if refused == "deletions":
            raise StoreError("deleting is not allowed.")
        delete(store, paths)

    with training.world([1, 1], train={"steps": 20, "local_snapshot_interval": 0}, keep_last=1) as world:
        committed(world, 3)
        room = 2.2 * used(catalog(training.store)[-1].id.folder)
        monkeypatch.setattr(Store, "_put_local", limited_put)
        monkeypatch.setattr(Store, "delete", limited_delete)
        committed(world, 13)
        assert max(one.id.commit for one in catalog(training.store) if one.state is CheckpointState.GOOD) <= 4
        refused = ""
        assert world.settle(600) == ""
    assert [(one.id.commit, one.state) for one in catalog(training.store)] == [(20, CheckpointState.GOOD)]
