"""The only replica of a large stage is not hashed, and still restores its state and gives it to a joiner."""

from __future__ import annotations

import pytest

from actors.shards import shard
from tests.integration.helpers import assert_trained, committed, spec, voters
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_stage_is_hashed_only_once_it_has_a_second_replica(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard, "HASH_AT_ONCE", 0)
    with RuntimeWorld(seed, [1, 1, 1], spec(3, 1, steps=60, local_snapshot_interval=2), trace=Trace()) as world:
        committed(world, 5)
        world.crash(world.named("s1r0"))
        world.kernel.after(4.0, world.restart, world.named("s1r0"))
        committed(world, 10)
        records = world.invariants.steps
        assert {digest for step in range(4) for digest in records[step].hashes.values()} == {""}
        world.arrive("new")
        world.settle(3000)
        assert_trained(world)
        assert len(voters(world)) == 4
        last = records[59]
        replicas = {name for name, stage in last.stages.items() if stage == last.stages["new"]}
        assert {name for name, digest in last.hashes.items() if digest} == replicas
        assert len(replicas) == 2 and len({last.hashes[name] for name in replicas}) == 1
