"""Whole participants whose own disks take longer than `checkpoint.interval`, in virtual time."""

import asyncio

import pytest

from tests.integration.nodes import Cluster
from tests.integration.test_club_disks import club, saved
from tests.worlds.runtime import numpy_shards

pytestmark = pytest.mark.slow


@pytest.fixture
def writes(monkeypatch):
    """Slows each part down. Returns the commits of those that were begun, and fails if a member has two at once."""
    begun = set()
    busy = set()
    save = numpy_shards.NumpyShardGroup._save_part

    async def slowly(shards, operation, drawn):
        assert shards not in busy
        begun.add(operation.commit)
        busy.add(shards)
        await asyncio.sleep(shards._compute_s * 100)
        busy.remove(shards)
        return await save(shards, operation, drawn)

    monkeypatch.setattr(numpy_shards.NumpyShardGroup, "_save_part", slowly)
    return begun


def test_a_club_completes_each_checkpoint_that_it_begins_and_the_last_one(writes):
    with club(keep_last=10) as world:
        world.until(lambda: world.liveness.finished, 3000, "the end of the run")
        assert saved(world) == 20
        assert {manifest.id.commit for manifest in world.checkpoints()} == writes > {2, 20}
        assert 4 not in writes


def test_ray_nodes_complete_each_checkpoint_that_they_begin_and_the_last_one(writes, tmp_path):
    with Cluster(tmp_path, 1, [1, 1], rules={"interval": 1, "keep_last": 30}, steps=30) as world:
        world.settle(3000)
        assert set(world.mirror()) == writes > {1, 30}
        assert 2 not in writes
