"""Participants without the run's corpus compute, and others read the tokens."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.data.errors import DataError
from orchestrator.testing.home import Home
from tests.integration.helpers import assert_trained, event_texts
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec
from tests.worlds.runtime.world import RuntimeWorld


class OtherTokens(CountingTokens):
    """Another corpus than the run's."""

    fingerprint = "another"


class PartlyWithoutCorpus(RuntimeWorld):
    """Two replicas in each of three stages; only one participant of the last stage has the run's corpus."""

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        home = super()._add(name, stage, replica, **changes)
        if name == "s0r1":
            home.spec = replace(home.spec, tokens=lambda: OtherTokens(self.spec))
        elif name != "s2r1":
            home.spec = replace(home.spec, tokens=lambda: None)
        return home


@pytest.mark.slow
def test_one_participant_with_the_corpus_is_enough() -> None:
    with PartlyWithoutCorpus(5, [2, 2, 2], base_spec(3, 2, steps=4)) as world:
        world.settle(300)
        assert_trained(world)
        assert [world.invariants.steps[step].sources for step in range(4)] == [["s2r1"]] * 4
        assert any("s0r1 has data with the fingerprint another" in text for text in event_texts(world, "data"))


class StoredTokens(CountingTokens):
    """The run's corpus in a store that fails for the participants in `world.failing`."""

    may_wait = True

    def __init__(self, world: WithStore, name: str) -> None:
        super().__init__(world.spec)
        self._world, self._name = world, name

    def microbatch(self, step: int, index: int):
        if self._name in self._world.failing:
            raise DataError("the store is down.")
        return super().microbatch(step, index)


class WithStore(RuntimeWorld):
    failing: frozenset[str] = frozenset()

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        home = super()._add(name, stage, replica, **changes)
        home.spec = replace(home.spec, tokens=lambda: StoredTokens(self, name))
        return home


@pytest.mark.slow
def test_a_run_waits_for_a_store_that_fails_and_goes_on_with_a_guest_that_can_read_it() -> None:
    with WithStore(3, [1, 1], base_spec(2, 1, steps=9)) as world:
        steps = world.invariants.steps
        world.until(lambda: len(steps) >= 2, 100)
        world.failing = frozenset({"s0r0", "s1r0"})
        world.run(25)
        paused_at = len(steps)
        assert paused_at <= 3
        assert any("s1r0 cannot read the corpus: the store is down." in one for one in event_texts(world, "data"))
        world.arrive("guest")
        world.until(lambda: len(steps) >= paused_at + 2, 100)
        assert steps[paused_at + 1].sources == ["guest"]
        world.failing = frozenset()
        world.settle(300)
        assert_trained(world)
        assert "s0r0 can read the corpus now" in event_texts(world, "data")
