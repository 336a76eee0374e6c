"""The serving protocol of several participants in virtual time. A token depends on all that has led to it."""

from __future__ import annotations

import heapq
import random
import zlib
from collections import defaultdict
from dataclasses import dataclass, field, replace
from itertools import count

import numpy as np

from actors.inference.serving import events as serving
from actors.inference.serving.context import ServingSetup
from actors.inference.serving.protocol import ServingProtocol
from actors.inference.serving.requests import RouteEnded
from actors.messaging.registry import build_registry
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.shared import effects, events
from sharding.generation.batch import BLOCK, NO_TOKEN, BatchResult, blocks_for
from sharding.sampling.rule import Score

REGISTRY, VOCAB, BATCH_S, NOTICE_S = build_registry(), 1000, 0.02, 0.2


def mixed(ids, before, version):
    """What a stage makes of the last token of a sequence."""
    return zlib.crc32(f"{sum(ids)} {len(ids)} {before} {version}".encode()) % VOCAB


def expected(prompt, tokens, stages, version=0):
    ids = list(prompt)
    for _ in range(tokens):
        value = 0
        for _ in range(stages):
            value = mixed(ids, value, version)
        ids.append(value)
    return ids[len(prompt) :]


@dataclass
class Stream:
    """What a gateway has got of one answer."""

    replies: list = field(default_factory=list)

    @property
    def updates(self):
        return [reply.update for reply in self.replies if isinstance(reply, serving.Answered)]

    @property
    def ids(self):
        return [token for update in self.updates for token in update.ids]

    @property
    def refusal(self):
        return next((reply for reply in self.replies if isinstance(reply, serving.Refused)), None)

    @property
    def has_ended(self):
        return self.refusal is not None or any(update.finish for update in self.updates)


@dataclass
class Node:
    protocol: ServingProtocol
    stage: int
    caches: dict = field(default_factory=dict)
    copies: tuple = ()
    batches: list = field(default_factory=list)
    """(When it began, its pieces) of each."""
    ended: list = field(default_factory=list)
    notices: list = field(default_factory=list)
    is_running: bool = True
    computes: bool = True


class World:
    """Participants are named `s1r0`. `delays`: of all that a participant sends or gets."""

    def __init__(self, layout, *, delays=None, device="", row_s=0.0, draft_s=0.002, **settings):
        self.row_s, self.draft_s, self.acceptance, self._rng = row_s, draft_s, 0.8, random.Random(0)
        values = {"max_context": 2000, "cache_bytes": 10_000, "max_requests": 16} | settings
        self.setup = ServingSetup(len(layout), VOCAB, bytes_per_token=(1,) * len(layout), **values)
        self.now, self._due, self._numbers, self._delays = 0.0, [], count(), delays or {}
        self.streams, self.cut, self.sent = defaultdict(Stream), set(), []
        places = {f"s{stage}r{one}": stage for stage, replicas in enumerate(layout) for one in range(replicas)}
        view = CommittedView(1, tuple(Voter(name, 0, name, stage) for name, stage in places.items()))
        self.nodes = {}
        for name, stage in places.items():
            protocol = ServingProtocol(self.setup, name, lambda peer, name=name: 2 * self._delay(name, peer), 0, device)
            self.nodes[name] = Node(protocol, stage)
            self.handle(name, serving.Situation(view, stage, 0, is_built=True, held=0))
            for peer in places:
                self.handle(name, events.PeerUp(peer))
            self.after(self.setup.tick_s, self._tick, name)

    def _delay(self, one, other):
        return 0.0 if one == other else 0.001 + self._delays.get(one, 0.0) + self._delays.get(other, 0.0)

    def after(self, seconds, call, *arguments):
        heapq.heappush(self._due, (self.now + seconds, next(self._numbers), call, arguments))

    def run(self, seconds, until=lambda: False):
        end = self.now + seconds
        while self._due[0][0] <= end and not until():
            self.now, _, call, arguments = heapq.heappop(self._due)
            call(*arguments)

    def finish(self, *streams, seconds=300):
        self.run(seconds, lambda: all(stream.has_ended for stream in streams))
        assert all(stream.has_ended for stream in streams)

    def ask(self, name, request, key=None):
        key = len(self.streams) if key is None else key
        stream = self.streams[key]
        self.handle(name, serving.Requested(key, request))
        return stream

    def answer(self, request, name="s0r0"):
        self.finish(stream := self.ask(name, request))
        return stream

    def change(self, name, **values):
        self.handle(name, replace(self.nodes[name].protocol.context.situation, **values))

    def kill(self, name):
        self.nodes[name].is_running = False
        for other in self.nodes:
            self.after(NOTICE_S, self.handle, other, events.PeerLost(name, "killed"))

    def break_link(self, one, other, seconds):
        self.cut.add(frozenset((one, other)))
        self.after(seconds, self.cut.discard, frozenset((one, other)))
        for name, peer in ((one, other), (other, one)):
            self.after(NOTICE_S, self.handle, name, events.PeerLost(peer, "broken"))
            self.after(max(NOTICE_S, seconds), self.handle, name, events.PeerUp(peer))

    def _tick(self, name):
        self.handle(name, events.Tick())
        self.after(self.setup.tick_s, self._tick, name)

    def handle(self, name, event):
        node = self.nodes[name]
        for effect in node.protocol.handle(self.now, event) if node.is_running else ():
            match effect:
                case effects.Send(to, message, tensors) if frozenset((name, to)) not in self.cut:
                    self.sent.append((name, to, message))
                    received = events.Received(name, REGISTRY.decode(REGISTRY.encode(message)), tensors)
                    self.after(self._delay(name, to), self.handle, to, received)
                case serving.ComputeBatch(number, batch) if node.computes:
                    result, rows = self._compute(node, batch)
                    seconds = BATCH_S + rows * self.row_s + result.drafting_s
                    self.after(seconds, self.handle, name, serving.BatchComputed(number, result))
                case serving.KeepVersions(versions):
                    assert set(versions) - set(node.copies) <= {node.protocol.context.situation.held}
                    assert len(versions) <= 2
                    node.copies = versions
                case serving.Answered() | serving.Refused() | serving.StateKnown():
                    assert not self.streams[effect.key].has_ended
                    self.streams[effect.key].replies.append(effect)
                case RouteEnded():
                    node.ended.append(effect)
                case effects.Notify() | effects.RestartShards():
                    node.notices.append(effect)

    def _compute(self, node, batch):
        for slot in batch.freed:
            del node.caches[slot]
        for new in batch.opened:
            node.caches[new.slot] = (new, [] if new.source is None else [*node.caches[new.source][1]])
        assert not batch.pieces or not self.setup.copies_commits or batch.version in node.copies
        node.batches += [(self.now, batch.pieces)] if batch.pieces else []
        rows, chosen, drafts, scores, given = [], [], [], [], 0
        for (slot, size), first, wanted in zip(batch.pieces, batch.starts, batch.drafts, strict=True):
            new, ids = node.caches[slot]
            assert first <= len(ids) and (self.setup.rolls_back or first in (0, len(ids)))
            ids[first:], given = batch.ids[given : given + size].tolist(), given + size
            right = expected(ids, wanted, self.setup.stages, batch.version)
            drafts.append(tuple(one if self._rng.random() < self.acceptance else 0 for one in right))
            ids += drafts[-1]
            assert len(ids) <= new.capacity
            tokens = []
            for end in range(first + 1, len(ids) + 1):
                rows.append(
                    mixed(ids[:end], 0 if batch.inputs is None else int(batch.inputs[len(rows)]), batch.version)
                )
                if end >= new.prompt_tokens and tokens == ids[max(first + 1, new.prompt_tokens) : end]:
                    tokens.append(rows[-1])
            chosen.append(tokens or [NO_TOKEN])
            scored = ids[max(first, new.score_from) : new.prompt_tokens] + tokens if new.score_from else ()
            scores.append(tuple(Score(-float(token), False) for token in scored))
        assert sum(BLOCK * blocks_for(len(ids)) for _, ids in node.caches.values()) <= self.setup.cache_bytes
        result = BatchResult(np.array(rows))
        if node.stage == self.setup.stages - 1:
            agreed = tuple(tuple(one[:-1]) for one in chosen)
            result = BatchResult(np.array([one[-1] for one in chosen]), agreed=agreed, scores=tuple(scores))
        if count := sum(batch.drafts):
            result = replace(result, drafts=tuple(drafts), drafting_s=count * self.draft_s, draft_s=self.draft_s)
        return result, len(rows)

    @property
    def cached(self):
        """Caches and reservations of all that run."""
        return sum(len(one.caches) + len(one.protocol.replica.routes) for one in self.nodes.values() if one.is_running)
