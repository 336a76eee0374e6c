"""Gradients of many chunks are added in several events, and those of large chunks in other threads."""

from __future__ import annotations

from collections import Counter

import pytest

from actors.steps.shared.setup import ConsensusConfig
from sharding.config import AveragingConfig
from tests.effort import by_effort
from tests.worlds.steps import seeds
from tests.worlds.steps.world import StepWorld


@pytest.mark.parametrize("layout", [(1, 1), (2, 3)])
def test_a_round_that_ends_without_a_message_is_reported(
    layout: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actors.steps.shared.arrays.CHUNK", 1)
    monkeypatch.setattr("actors.steps.rounds.replica_round.MAX_AT_ONCE", 1)
    world = StepWorld(1, layout)
    assert world.settle(100.0) == "" and not world.notes["averaging"]


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "liars", "check_share"), [(32, 0, 0.0), (32, 1, 0.1), (4, 0, 0.0)])
def test_disturbed_runs_keep_the_contract_when_threads_do_the_sums(bits, liars, check_share) -> None:
    settings = {"averaging": AveragingConfig(bits=bits), "consensus": ConsensusConfig(liars, check_share)}
    ends = Counter[str]()
    for seed in range(by_effort(quick=3, usual=6, long=300)):
        ends.update(seeds.one(seed, smallest_offloaded=0, **settings))  # it raises if an invariant is broken
    assert ends["ended: all committed"]
