"""Worlds of whole participants detect bugs that are planted below the step protocol, in shards and links."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from actors.messaging.send_queues import SendQueues
from actors.steps.averaging.messages import GradientSlice
from tests.integration.helpers import event_texts
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Violation


@pytest.fixture
def planted() -> Iterator[pytest.MonkeyPatch]:
    """Plants a bug for one test."""
    with pytest.MonkeyPatch.context() as patch:
        yield patch


def broken() -> str:
    """The invariant that a planted bug breaks in a world without faults."""
    with RuntimeWorld(5, [2, 2], base_spec(2, 2, steps=5)) as world, pytest.raises(Violation) as violation:
        world.settle(600)
    return violation.value.what


@pytest.mark.parametrize("times", [0, 2])
def test_a_gradient_that_is_lost_or_added_twice_is_detected(planted: pytest.MonkeyPatch, times: int) -> None:
    right, calls = NumpyEngine.accumulate, [0]

    def count(self: NumpyEngine, key: tuple[int, int], gradients: dict[str, Any], g_in: Any) -> tuple[Any, ...]:
        calls[0] += 1
        wrong = {name: times * gradient for name, gradient in gradients.items()} if calls[0] == 3 else gradients
        return right(self, key, wrong, g_in)

    planted.setattr(NumpyEngine, "accumulate", count)
    assert "gradient norm" in broken()


def test_an_update_without_the_clip_factor_is_detected(planted: pytest.MonkeyPatch) -> None:
    """The run has to clip to show it."""
    right = NumpyEngine.apply
    planted.setattr(NumpyEngine, "apply", lambda self, average, factor, step: right(self, average, 1.0, step))
    spec = base_spec(2, 2, steps=5)
    clips = replace(spec, optimizer=replace(spec.optimizer, max_grad_norm=0.1))
    with RuntimeWorld(5, [2, 2], clips) as world, pytest.raises(Violation, match="with an error of"):
        world.settle(600)


@pytest.mark.slow
def test_gradient_slices_with_wrong_values_delay_the_run_and_change_nothing(planted: pytest.MonkeyPatch) -> None:
    """Replicas then have different averages. The round is repeated, and those that contradict others are left out."""
    right, calls = SendQueues.put, [0]

    def put(self: SendQueues, to: str, message: object, payload: Any) -> None:
        if isinstance(message, GradientSlice) and isinstance(payload, tuple):
            calls[0] += 1
            payload = (payload[0] * np.float32(1.5),) if calls[0] % 4 == 0 else payload
        right(self, to, message, payload)

    planted.setattr(SendQueues, "put", put)
    with RuntimeWorld(5, [2, 2], base_spec(2, 2, steps=5)) as world:
        world.settle(600)
        assert sorted(world.invariants.steps) == list(range(6)), "all steps and the closing one"
        losses = [world.invariants.steps[step].loss for step in range(5)]
        assert losses == pytest.approx(world.reference.losses, rel=1e-5)
        assert event_texts(world, "averaging") or event_texts(world, "excluded")
