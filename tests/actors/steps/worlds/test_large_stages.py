"""A stage of 2 G parameters. Each element here stands for a chunk of a mebibyte, on the link and in the send queues."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

import numpy as np
import pytest

from actors.messaging.registry import build_registry
from actors.messaging.send_queues import MAX_QUEUED_BYTES
from actors.steps.averaging.allreduce import WINDOW
from actors.steps.averaging.messages import GradientSlice
from actors.steps.recovery.chunking import Chunking, state_chunk_size
from actors.steps.recovery.transfer_messages import StateOffer, TransferKind
from actors.steps.shared import arrays, effects, events
from orchestrator.testing.network import Quality
from tests.worlds.steps.exact_model import LENGTH
from tests.worlds.steps.world import StepWorld

CHUNK_BYTES, CHUNKS = 4 * arrays.CHUNK, 2_000_000_000 // arrays.CHUNK + 1


class SlowLinks(StepWorld):
    """Slices leave each participant one after the other."""

    def __init__(self, replicas: int, bytes_per_s: float) -> None:
        self.waiting, self.most_waiting = defaultdict(int), 0
        quality = Quality(0.04, 0.01, up_bytes_per_s=bytes_per_s)
        super().__init__(1, [replicas, 1], quality, steps=1, validate_every=0, heartbeat_s=5.0, min_timeout_s=40.0)

    def give(self, node, event):
        if isinstance(event, events.GradientExported) and node.core.stage == 0:
            event = replace(event, values=np.resize(event.values, CHUNKS))
        elif isinstance(event, events.Received) and isinstance(event.message, GradientSlice):
            self.waiting[event.peer, node.peer] -= CHUNK_BYTES
        super().give(node, event)

    def perform(self, node, effect):
        if isinstance(effect, effects.ApplyUpdate) and node.core.stage == 0:
            assert np.array_equal(effect.average, np.resize(effect.average[:LENGTH], len(effect.average)))
            effect = replace(effect, average=effect.average[:LENGTH])
        if not (isinstance(effect, effects.Send) and isinstance(effect.message, GradientSlice)):
            return super().perform(node, effect)
        self.waiting[node.peer, effect.to] += CHUNK_BYTES
        self.most_waiting = max(self.most_waiting, *self.waiting.values())
        target, event = self.nodes[effect.to], events.Received(node.peer, effect.message, effect.payload)
        at = self.network.ordered_arrival(self.now, node.peer, effect.to, CHUNK_BYTES)
        return self.kernel.at(at, self.deliver, target, target.generation, event)


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "mbit_per_s"), [(2, 10), (3, 80)])
def test_two_billion_parameters_average_over_a_slow_link_at_its_speed(replicas, mbit_per_s, monkeypatch) -> None:
    monkeypatch.setattr(arrays, "CHUNK", 1)
    world = SlowLinks(replicas, mbit_per_s * 1e6 / 8)
    needed_s = 2 * (replicas - 1) / replicas * CHUNKS * CHUNK_BYTES / (mbit_per_s * 1e6 / 8)
    assert world.settle(2 * needed_s) == "" and not world.notes["averaging"]
    assert needed_s < world.committed_at[0] < 1.02 * needed_s
    assert world.most_waiting <= 2 * WINDOW * CHUNK_BYTES < MAX_QUEUED_BYTES


@pytest.mark.parametrize("elements", [6 * 10**9, arrays.MAX_HASHES * arrays.CHUNK, 10**12])
def test_the_hashes_of_any_state_or_average_fit_into_a_message(elements: int) -> None:
    for size in (state_chunk_size(elements), arrays.chunk_size(elements, 2)):
        hashes = (bytes(arrays.HASH_BYTES),) * Chunking(elements, size).count
        assert build_registry().encode(StateOffer(TransferKind.STATE, 10**9, 9999, hashes, "0" * 64, 1.0, 2))
