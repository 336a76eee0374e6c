"""The serving protocol in virtual time with real engines, which a gateway or `tessera eval` can ask."""

from __future__ import annotations

from dataclasses import replace

from actors.inference.serving.events import StateRequested
from actors.inference.serving.requests import RefusedError
from sharding.generation.batch import BatchResult
from tests.actors.inference.serving.world import World


class EngineWorld(World):
    """Implements `ServedModel`, with one replica for each engine."""

    def __init__(self, engines, vocabulary, **settings):
        super().__init__([1] * len(engines), park_ticks=1000, max_drafts=8, **settings)
        self._engines = engines
        for node in self.nodes.values():
            node.protocol.context.tokenizer = vocabulary.pack

    def _compute(self, node, batch):
        result = BatchResult.of(self._engines[node.stage].generate(batch))
        return replace(result, drafting_s=sum(batch.drafts) * self.draft_s, draft_s=self.draft_s), 0  # no real times

    async def generate(self, request):
        stream = self.answer(request)
        for update in stream.updates:
            yield update
        if stream.refusal:
            raise RefusedError(stream.refusal.reason, stream.refusal.text)

    async def state(self):
        stream = self.streams[key := len(self.streams)]
        self.handle("s0r0", StateRequested(key))
        self.run(9, lambda: stream.replies)
        return stream.replies[0].state

    async def close(self):
        pass
