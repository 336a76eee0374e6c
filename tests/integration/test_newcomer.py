"""What a newcomer waits for until it works, in virtual time."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from actors.shards.corpus import ParticipantCorpus
from tests.integration.helpers import assert_trained, event_texts
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

pytestmark = pytest.mark.slow


class OwnCluster(RuntimeWorld):
    """Two replicas of each stage, in a supervised run whose driver never misses a lease."""

    def __init__(self, stages, steps):
        spec = base_spec(stages, 2, steps=steps, num_microbatches=24, validate_every=0)
        spec = replace(spec, mesh=replace(spec.mesh, profile="lan"), is_supervised=True)
        super().__init__(1, [2] * stages, spec, compute_s=1.0)

    def check(self):
        for home in self.homes.values():
            if home.runtime is not None:
                home.runtime.renew_lease(float("inf"))
        super().check()

    def arrive_as_step_begins(self, step):
        self.until(lambda: step - 1 in self.invariants.steps, 300)
        self.arrive("new", is_newcomer=True)


@pytest.mark.parametrize("stages", [1, 2])
def test_it_works_in_the_step_in_which_it_arrives(stages):
    with OwnCluster(stages, steps=3) as world:
        world.arrive_as_step_begins(1)
        world.settle(600)
        assert_trained(world)
        step = world.invariants.steps[1]
        assert step.counted["new"]
        assert sum(map(len, step.counted.values())) == stages * 24
        assert not event_texts(world, "reset")


def test_it_works_before_it_has_opened_the_corpus_and_reads_it_afterwards(monkeypatch):
    open_tokens = ParticipantCorpus.open

    async def slowly(corpus):
        while corpus._spec.is_newcomer and 2 not in world.invariants.steps:  # noqa: ASYNC110
            await asyncio.sleep(0.7)
        return await open_tokens(corpus)

    monkeypatch.setattr(ParticipantCorpus, "open", slowly)
    with OwnCluster(1, steps=6) as world:
        world.arrive_as_step_begins(1)
        world.settle(600)
        assert_trained(world)
        steps = world.invariants.steps
        assert steps[2].counted["new"] and "new" not in steps[2].sources
        assert "new" in steps[5].sources
