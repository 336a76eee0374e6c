"""Fetching the frozen weights of this stage from replicas, before the shards are built, and providing them.

A run with LoRA trains on top of frozen pretrained weights. A participant that cannot get them from their source asks
the other replicas, which answer with an *offer*: the hashes of the chunks.

The weights do not depend on a commit, so the fetch may take any number of steps. Where offers differ, the most common
one is fetched. Whether it was right shows afterwards: the hash of a stage's parameters covers its frozen weights, and
is compared before a joiner is admitted and before every commit. If it differs, the weights are in *doubt*: the replicas
are asked again, and the weights are dropped if enough of them offer others.

    WeightsMissing ─> WeightsRequest ─> WeightsOffer ─> ChunkRequest ─> StateChunk ─> StoreWeights ─> KeepWeights
"""

from __future__ import annotations

from collections import Counter
from functools import partial

from actors.run_events.weights import WeightsAwaited, WeightsDamaged, WeightsFetching, WeightsOverdue
from actors.steps.recovery.chunk_fetch import ChunkRequests
from actors.steps.recovery.chunking import Chunking, weights_chunking
from actors.steps.recovery.provider import may_receive
from actors.steps.recovery.transfer_messages import (
    ChunkRequest,
    StateChunk,
    TransferKind,
    WeightsOffer,
    WeightsRequest,
    WeightsUnavailable,
)
from actors.steps.shared.arrays import Chunk, digest
from actors.steps.shared.effects import DropWeights, KeepWeights, OpenWeights, StoreWeights
from actors.steps.shared.events import ShardsReady, WeightsMissing, WeightsOpened, WeightsStored
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_chunks, on_event, on_message, on_timer
from actors.steps.shared.shard_jobs import ChunkOf, Tensors
from actors.steps.shared.step_state import StepContext
from sharding.pretrained.stage_tensors import held_types
from sharding.pretrained.value_types import stored_bytes

REQUEST_HEARTBEATS = 5
"""Heartbeats after which replicas that have offered nothing are asked again."""
SILENT_FLOORS = 3.0
"""Shortest timeouts without any chunk after which those that owe one are dropped, until they offer again."""

# The user reads at most one line in this time, and this many in all.
PROGRESS_S = 10.0
PROGRESS_LINES = 20


class WeightsFetch(ChunkRequests):
    """The chunks of one offer."""

    def __init__(self, offer: WeightsOffer, chunking: Chunking, began: float) -> None:
        super().__init__(chunking, began)
        self.offer = offer
        self.digest = offer.digest
        self.hashing: set[tuple[str, int]] = set()
        """Senders and chunks whose hashes a thread computes."""
        self.writing: set[int] = set()
        """Chunks on their way to the disk. They count as outstanding, so a slow disk slows the requests."""
        self.senders: set[str] = set()
        self.told = (began, 0)
        """Time and bytes of the last line of progress."""


class WeightFetcher(Part):
    """Fetches the frozen weights when the shards report them missing, and checks them again when they are in doubt."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self._missing: WeightsMissing | None = None
        self._fetch: WeightsFetch | None = None
        self._answers: dict[str, WeightsOffer | WeightsUnavailable] = {}
        self._faults: Counter[str] = Counter()
        """Replica -> how often it has sent something wrong, or nothing."""
        self._offered_at: float | None = None
        """When there last was an offer; None after the user was told that there is none."""
        self._kept = ""
        """Digest of the weights in the shards, if they were fetched."""
        self._doubts = 0
        """How often the parameters have differed from those of replicas with these weights."""
        self._doubting = False
        self._requests = 0

    # Asking

    @on_event(WeightsMissing)
    def missing(self, event: WeightsMissing) -> None:
        """Begin to ask for the weights, without which the shards cannot be built."""
        if event.stage == self._context.me.stage:
            self._missing = event
            self._offered_at = self._context.now
            self._context.held.lacks_weights = True
            self._ask()

    def _replicas(self) -> list[str]:
        context = self._context
        return [
            replica.peer_id
            for replica in context.view.replicas(context.me.stage)
            if replica.peer_id != context.me.peer_id
        ]

    def _unanswered(self) -> list[str]:
        context = self._context
        here = [peer for peer in self._replicas() if peer in context.peers.reachable and peer not in self._answers]
        useful = sum(
            isinstance(answer, WeightsOffer) and not self._faults[peer] for peer, answer in self._answers.items()
        )
        return context.mesh.weight_providers(here, useful, self._requests)

    def _ask(self) -> None:
        context = self._context
        self._next()
        self._requests += 1
        self._answers = {peer: answer for peer, answer in self._answers.items() if isinstance(answer, WeightsOffer)}
        for peer in self._unanswered():
            context.send(peer, WeightsRequest())
        context.timeouts.after(context.now, ("weights",), REQUEST_HEARTBEATS * context.setup.heartbeat_s, "")

    @on_timer("weights")
    def ask_again(self, timer: str, text: str) -> None:
        """Repeat the request, since replicas come and go, and need time to hash their weights."""
        context = self._context
        if self._doubting:
            self._judge()
        if self._missing is None and not self._doubting:
            return
        if self._missing is not None and self._offered_at is not None and not self._offers():
            if context.now - self._offered_at >= SILENT_FLOORS * context.setup.min_timeout_s:
                self._offered_at = None
                context.notify(WeightsAwaited(context.me.name, context.me.stage))
        elif self._offers():
            self._offered_at = context.now
        self._ask()

    @on_message(WeightsOffer, WeightsUnavailable)
    def answered(self, peer: str, message: WeightsOffer | WeightsUnavailable) -> None:
        """Record a replica's offer or refusal, and choose the best offer again."""
        if peer not in self._replicas() or (self._missing is None and not self._doubting):
            self._context.ignore("an answer about frozen weights that is not needed")
            return
        self._answers[peer] = message
        if self._doubting and not self._unanswered():
            self._judge()
        self._next()

    def peer_lost(self, peer: str) -> None:
        """Forget the answer of a lost peer, which provides nothing any more, and go on without it."""
        if self._answers.pop(peer, None) is not None:
            self._next()

    def peer_forgotten(self, peer: str) -> None:
        """Forget the faults of a peer that has been gone for long."""
        self._faults.pop(peer, None)

    # Choosing

    def _chunking(self, offer: WeightsOffer) -> Chunking | None:
        """Return how an offer is cut; None if it cannot be that of the missing tensors."""
        elements = self._missing.elements if self._missing is not None else ()
        if len(offer.types) != len(elements) or not set(offer.types) <= held_types(self._context.setup.model):
            return None
        chunking = weights_chunking(sum(map(stored_bytes, offer.types, elements, strict=False)))
        return chunking if chunking.fits(offer.chunks) else None

    def _offers(self) -> dict[WeightsOffer, list[str]]:
        """Return each offer with the replicas that make it."""
        offers: dict[WeightsOffer, list[str]] = {}
        for peer, answer in self._answers.items():
            if isinstance(answer, WeightsOffer) and (self._missing is None or self._chunking(answer) is not None):
                offers.setdefault(answer, []).append(peer)
        return offers

    def _choose(self) -> None:
        """Fetch from the replicas with the fewest faults, and of their offers the most frequent one."""
        offers = self._offers()
        fetch = self._fetch
        fewest = 0
        if offers:
            fewest = min(self._faults[peer] for peers in offers.values() for peer in peers)
        trusted = {offer: [peer for peer in peers if self._faults[peer] == fewest] for offer, peers in offers.items()}
        begun = fetch.offer if fetch is not None else None
        best = max(trusted, key=lambda offer: (len(trusted[offer]), offer == begun), default=None)
        if best is not None and best != begun and (chunking := self._chunking(best)) is not None:
            fetch = self._fetch = WeightsFetch(best, chunking, self._context.now)
        if fetch is not None:
            providers = trusted.get(fetch.offer, [])
            for peer in set(fetch.providers) - set(providers):
                fetch.without(peer)
            fetch.providers = providers

    def _next(self) -> None:
        """Fetch the best offer after the answers have changed, or end a run that can never begin."""
        context = self._context
        missing = self._missing
        if missing is None:
            return
        nobody_has_them = all(self._answers.get(peer) == WeightsUnavailable(lacks=True) for peer in self._replicas())
        if nobody_has_them and context.paxos.is_admitted and context.step == context.setup.first_commit:
            context.fail(f"no replica of stage {missing.stage} can get its weights. {missing.reason.rstrip('.')}")
            return
        self._choose()
        self._request()

    # Chunks

    def _request(self) -> None:
        context = self._context
        fetch = self._fetch
        load = dict[str, int]()
        if fetch is None:
            return
        fetch.owed(load)
        for provider, chunk in fetch.ask(context.peers.reachable, load):
            context.send(provider, ChunkRequest(TransferKind.WEIGHTS, 0, chunk))
        if not fetch.outstanding:
            context.timeouts.cancel(("weights chunk",))
        elif not context.timeouts.is_running(("weights chunk",)):
            context.timeouts.after(context.now, ("weights chunk",), SILENT_FLOORS * context.setup.min_timeout_s, "")

    @on_timer("weights chunk")
    def overdue(self, timer: str, text: str) -> None:
        """No chunk was stored for long: request the outstanding ones from others, or again."""
        context = self._context
        fetch = self._fetch
        if fetch is None:
            return
        if not fetch.writing:  # else the disk is at fault, and has said so
            context.notify(WeightsOverdue(context.me.name, tuple(sorted(map(context.name, fetch.outstanding)))))
            self._faults.update(fetch.outstanding)
        fetch.writing.clear()
        for peer in fetch.outstanding:
            self._answers.pop(peer, None)
        self._next()

    @on_chunks(StateChunk, TransferKind.WEIGHTS)
    def chunk(self, peer: str, message: StateChunk, tensors: Tensors) -> None:
        """Store a chunk if its hash is right."""
        context = self._context
        fetch = self._fetch
        chunk = message.chunk
        values = tensors[0]
        if fetch is None or not fetch.is_owed(chunk, peer) or chunk in fetch.writing or (peer, chunk) in fetch.hashing:
            context.ignore("a chunk that was not requested")
            return
        fetch.hashing.add((peer, chunk))
        then = partial(self._hashed, peer, fetch, chunk, values)
        if fetch.fits(chunk, values):
            context.compute(self, values, partial(digest, values), then)
        else:
            then(b"")

    def _hashed(self, peer: str, fetch: WeightsFetch, chunk: int, values: Chunk, hashed: bytes) -> None:
        context = self._context
        fetch.hashing.remove((peer, chunk))
        if fetch is not self._fetch or not fetch.is_owed(chunk, peer):
            return  # it is of an earlier offer, or its provider was dropped meanwhile
        if hashed == fetch.offer.chunks[chunk]:
            fetch.writing.add(chunk)
            fetch.senders.add(context.name(peer))
            context.out.append(StoreWeights(fetch.digest, fetch.offer.types, chunk, fetch.chunk_size, values))
        else:
            self._blame([peer], f"chunk {chunk} does not have its hash")
            self._next()

    def _blame(self, peers: list[str], what: str) -> None:
        context = self._context
        context.notify(WeightsDamaged(context.me.name, what, tuple(sorted(map(context.name, peers)))))
        self._faults.update(peers)
        for peer in peers:
            del self._answers[peer]

    @on_event(WeightsStored)
    def stored(self, event: WeightsStored) -> None:
        """Request what follows; after the last chunk, the shards can be built."""
        context = self._context
        fetch = self._fetch
        if fetch is None or fetch.digest != event.digest or event.chunk not in fetch.writing:
            return  # it is of an earlier offer
        fetch.writing.remove(event.chunk)
        fetch.add(event.chunk)
        context.timeouts.restart(context.now, ("weights chunk",))
        told_at, told = fetch.told
        here = fetch.here_bytes
        if fetch.complete or (context.now >= told_at + PROGRESS_S and here - told >= fetch.nbytes / PROGRESS_LINES):
            fetch.told = (context.now, here)
            senders = tuple(sorted(fetch.senders))
            context.notify(WeightsFetching(context.me.name, here, fetch.nbytes, context.now - fetch.began, senders))
        if fetch.complete:
            context.out.append(KeepWeights(fetch.digest, fetch.offer.types))
            self._stop()
        self._request()

    def _stop(self) -> None:
        self._missing = None
        self._fetch = None
        self._doubting = False
        self._context.held.lacks_weights = False
        self._answers.clear()
        for key in ("weights", "weights chunk"):
            self._context.timeouts.cancel((key,))

    # Wrong weights

    def shards_ready(self, event: ShardsReady) -> None:
        """Stop fetching, since the weights have arrived or their source has answered after all."""
        self._stop()
        self._kept = event.fetched_weights
        self._doubts = 0

    def doubt(self) -> None:
        """Ask the replicas again if the parameters differ from theirs, since fetched weights may be the cause."""
        if self._kept and not self._doubting:
            self._doubting = True
            self._doubts = self._doubts + 1
            self._answers.clear()
            self._ask()

    def _judge(self) -> None:
        """Decide a doubt: drop the fetched weights if at least as many replicas offer other weights as offer these.

        With each further doubt, one replica fewer is enough.
        """
        offers = self._offers()
        agreeing = next((peers for offer, peers in offers.items() if offer.digest == self._kept), [])
        others = max((len(peers) for offer, peers in offers.items() if offer.digest != self._kept), default=0)
        if others and others + self._doubts > len(agreeing):
            self._blame(agreeing, "they differ from those of other replicas")
            self._context.out.append(DropWeights())
            self.shards_lost()
        elif not self._unanswered():
            self._stop()

    def shards_lost(self) -> None:
        """Forget which weights were fetched. The next shards say which ones they have."""
        self._kept = ""
        self._doubting = False

    def decided(self, change: DecisionChange) -> None:
        """Stop fetching after a change of stage, which makes these weights useless."""
        if change.stage_changed:
            self._stop()
            self._faults.clear()


class WeightProvider(Part):
    """Offers and sends the frozen weights to other replicas. They are hashed when the first one asks."""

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
        types = self._opened.types
        chunks = self._opened.chunks
        self._context.send(peer, WeightsUnavailable(False) if chunks is None else WeightsOffer(types, chunks.hashes))

    @on_chunks(ChunkRequest, TransferKind.WEIGHTS)
    def on_chunk_request(self, peer: str, message: ChunkRequest) -> None:
        """Send a chunk."""
        context = self._context
        chunks = self._opened.chunks
        if not may_receive(context, peer):
            return
        if chunks is None or not 0 <= message.chunk < len(chunks.hashes):
            context.send(peer, WeightsUnavailable(lacks=False))
        else:
            context.send(peer, StateChunk(TransferKind.WEIGHTS, 0, message.chunk), ChunkOf(chunks, message.chunk))

    def shards_lost(self) -> None:
        """Forget the hashed weights, since the next shards may be of another stage, or have other weights."""
        self._opened = WeightsOpened()
        self._asked.clear()
