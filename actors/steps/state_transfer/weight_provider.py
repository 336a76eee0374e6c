"""Providing the frozen weights of this stage. They never change, so nothing is kept for a replica that fetches them."""

from __future__ import annotations

from actors.steps.core.effects import OpenWeights
from actors.steps.core.events import WeightsOpened
from actors.steps.core.part import Part, on_event, on_message
from actors.steps.core.shard_jobs import ChunkOf
from actors.steps.core.step_state import StepContext
from actors.steps.state_transfer.provider import may_receive
from actors.steps.state_transfer.weight_messages import (
    WeightsChunk,
    WeightsChunkRequest,
    WeightsOffer,
    WeightsRequest,
    WeightsUnavailable,
)


class WeightProvider(Part):
    """The sending side. The weights are hashed when the first replica asks for them."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._opened = WeightsOpened()
        self._asked: set[str] = set()
        """Replicas that wait until the weights are hashed."""

    @on_message(WeightsRequest)
    def on_request(self, peer: str, message: WeightsRequest) -> None:
        """Offer the weights. While the shards are being built there is no answer: the request is repeated."""
        context = self._context
        if not may_receive(context, peer):
            return
        if context.held.lacks_weights:
            context.send(peer, WeightsUnavailable(lacks=True))
        elif self._opened.chunks is not None:
            self._answer(peer)
        elif context.held.built:
            if not self._asked:
                context.out.append(OpenWeights())
            self._asked.add(peer)

    @on_event(WeightsOpened)
    def opened(self, event: WeightsOpened) -> None:
        """Answer those that have asked."""
        if self._asked:  # else the shards were lost meanwhile
            self._opened = event
        for peer in sorted(self._asked):
            self._answer(peer)
        self._asked.clear()

    def _answer(self, peer: str) -> None:
        types, chunks = self._opened.types, self._opened.chunks
        self._context.send(peer, WeightsUnavailable(False) if chunks is None else WeightsOffer(types, chunks.hashes))

    @on_message(WeightsChunkRequest)
    def on_chunk_request(self, peer: str, message: WeightsChunkRequest) -> None:
        """Send a chunk."""
        context, chunks = self._context, self._opened.chunks
        if not may_receive(context, peer):
            return
        if chunks is None or not 0 <= message.chunk < len(chunks.hashes):
            context.send(peer, WeightsUnavailable(lacks=False))
        else:
            context.send(peer, WeightsChunk(message.chunk), ChunkOf(chunks, message.chunk))

    def shards_lost(self) -> None:
        """The next shards may be of another stage, or have other weights."""
        self._opened = WeightsOpened()
        self._asked.clear()
