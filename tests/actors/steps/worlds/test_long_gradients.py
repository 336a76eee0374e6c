"""Gradients of many chunks are added in several events."""

from __future__ import annotations

import pytest

from orchestrator.simulation.steps.world import StepWorld


@pytest.mark.parametrize("layout", [(1, 1), (2, 3)])
def test_a_round_that_ends_without_a_message_is_reported(
    layout: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actors.steps.core.arrays.CHUNK", 1)
    monkeypatch.setattr("actors.steps.rounds.replica_round.MAX_AT_ONCE", 1)
    world = StepWorld(1, layout)
    assert world.settle(100.0) == "" and not world.notes["averaging"]
