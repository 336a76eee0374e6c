"""Participants without the run's corpus compute, and others read the tokens."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from orchestrator.simulation.runtime.home import Home
from orchestrator.simulation.runtime.numpy_model import CountingTokens, base_spec
from orchestrator.simulation.runtime.world import RuntimeWorld
from tests.integration.helpers import assert_trained, event_texts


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
