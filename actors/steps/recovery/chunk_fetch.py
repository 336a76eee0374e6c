"""Fetches a state or an average from several peers at once, in chunks that are checked one by one.

These classes only keep the books, and their callers, such as `StateFetcher`, send the messages. A *provider* is a peer
that has offered the data, and it *owes* the *outstanding* chunks: those that it was asked for and has not delivered.

Each chunk is requested once, from the provider with the fewest outstanding chunks. If a provider is lost, its
outstanding chunks are requested from others. A chunk may come from any provider, as its hash decides. In an open run,
whose providers may be on slow links, those that are done are also asked for the last chunks of the others, as in
BitTorrent's endgame.

`ChunkRequests` tracks the chunks of any transfer. `ChunkFetch` adds the offer of a state, `AverageFetch` and
`RoundedFetch` also keep an average's values, and `Transfers` has all fetches of one participant.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import numpy as np

from actors.steps.averaging.formats import AverageFormat
from actors.steps.recovery.chunking import Chunking
from actors.steps.recovery.transfer_messages import ChunkRequest, StateOffer, TransferKind
from actors.steps.shared.arrays import Chunk, Float32, digest

WINDOW = 4
"""Outstanding chunks of one provider: enough to keep its link busy, too few to fill its queue."""


class ChunkRequests:
    """Tracks which chunks of one transfer have arrived, and which provider was asked for each of the others.

    Args:
        chunking: how it is cut.
        began: the time, in seconds.
    """

    def __init__(self, chunking: Chunking, began: float = 0.0) -> None:
        self.began = began
        """When it was offered first."""
        self._chunking = chunking
        self.providers: list[str] = []
        """Replicas that offered it."""
        self._here: set[int] = set()
        self._first_missing = 0
        self._asked: dict[int, str] = {}
        """Chunk -> provider that was asked for it."""
        self._also_asked: dict[int, set[str]] = {}
        """Outstanding chunk -> the further providers that were asked for it."""

    @property
    def complete(self) -> bool:
        """Whether all chunks are here."""
        return len(self._here) == self._chunking.count

    @property
    def begun(self) -> bool:
        """Whether any chunk is here."""
        return bool(self._here)

    @property
    def outstanding(self) -> set[str]:
        """Providers with outstanding chunks."""
        return set(self._asked.values())

    def ask(self, usable: Collection[str], load: dict[str, int], window: int = WINDOW) -> list[tuple[str, int]]:
        """Return the requests to send, as (provider, chunk). `load` counts the outstanding chunks of each provider, and
        is updated."""
        able = [peer for peer in self.providers if peer in usable]
        if not able:
            return []
        requests = []
        for chunk in range(self._first_missing, self._chunking.count):
            if chunk in self._here or chunk in self._asked:
                continue
            provider = min(able, key=lambda peer: load.get(peer, 0))
            if load.get(provider, 0) >= window:
                break
            load[provider] = load.get(provider, 0) + 1
            self._asked[chunk] = provider
            requests.append((provider, chunk))
        return requests

    def ask_again(self, peer: str) -> int | None:
        """Return a chunk that others owe, to request from a provider that has just delivered and has nothing left."""
        is_all_asked = len(self._here) + len(self._asked) == self._chunking.count
        if not is_all_asked or peer not in self.providers or peer in self.outstanding:
            return None
        # What was requested last is at the end of its provider's queue.
        chunks = [chunk for chunk in reversed(self._asked) if peer not in self._also_asked.get(chunk, ())]
        if not chunks:
            return None
        chunk = min(chunks, key=lambda chunk: len(self._also_asked.get(chunk, ())))
        self._also_asked.setdefault(chunk, set()).add(peer)
        return chunk

    def owed(self, load: dict[str, int]) -> None:
        """Add the number of each provider's outstanding chunks to `load`."""
        for peer in self._asked.values():
            load[peer] = load.get(peer, 0) + 1

    def misses(self, chunk: int) -> bool:
        """Whether there is such a chunk, and it is not here."""
        return 0 <= chunk < self._chunking.count and chunk not in self._here

    def is_owed(self, chunk: int, peer: str) -> bool:
        """Whether a chunk is outstanding at this provider."""
        return self._asked.get(chunk) == peer

    def fits(self, chunk: int, values: Float32) -> bool:
        """Whether these values have the dtype and the length of a chunk."""
        return values.dtype == np.float32 and len(values) == self._chunking.elements(chunk)

    def add(self, chunk: int) -> None:
        """Mark a chunk as arrived, after its hash was found right."""
        self._here.add(chunk)
        while self._first_missing in self._here:
            self._first_missing += 1
        self._asked.pop(chunk, None)
        self._also_asked.pop(chunk, None)

    def without(self, peer: str) -> None:
        """Drop a provider: its outstanding chunks are requested from others."""
        self.providers = [provider for provider in self.providers if provider != peer]
        self._asked = {chunk: provider for chunk, provider in self._asked.items() if provider != peer}

    @property
    def chunk_size(self) -> int:
        """Elements of all chunks but the last."""
        return self._chunking.size

    @property
    def nbytes(self) -> int:
        """Bytes of all chunks."""
        return 4 * self._chunking.length

    @property
    def here_bytes(self) -> int:
        """Bytes of those that are here, rounded up to whole chunks."""
        return min(self.nbytes, 4 * self.chunk_size * len(self._here))


class ChunkFetch(ChunkRequests):
    """The chunks of an offer, which has their hashes. Those of a state are on the local disk."""

    def __init__(self, offer: StateOffer, chunking: Chunking, began: float = 0.0) -> None:
        super().__init__(chunking, began)
        self.offer = offer

    def same(self, offer: StateOffer) -> bool:
        """Whether an offer is of the same values."""
        return offer == self.offer


class AverageFetch(ChunkFetch):
    """Keeps the values in memory, as they are applied soon."""

    def __init__(self, offer: StateOffer, chunking: Chunking, began: float = 0.0) -> None:
        super().__init__(offer, chunking, began)
        self.values: Float32 = np.empty(chunking.length, np.float32)
        """Complete when `complete` is true."""
        self.writing: dict[int, dict[str, Chunk]] = {}
        """Chunk that a thread writes -> sender -> a further copy. These wait, since the first may be damaged."""

    def take(self, chunk: int, values: Chunk) -> bool:
        """Add a chunk that is missing and fits; return False if its hash is wrong."""
        is_intact = self.write(chunk, values)
        if is_intact:
            self.add(chunk)
        return is_intact

    def write(self, chunk: int, values: Chunk) -> bool:
        """Put a chunk that is missing and fits into `values`, in any thread; return False if its hash is wrong."""
        if digest(values) != self.offer.chunks[chunk]:
            return False
        self._put(chunk, values)
        return True

    def _put(self, chunk: int, values: Chunk) -> None:
        self._chunking.cut(self.values, chunk)[:] = values


class RoundedFetch(AverageFetch):
    """Decodes each chunk when it arrives, to the bits that the replicas have applied."""

    def __init__(self, offer: StateOffer, format_: AverageFormat, began: float = 0.0) -> None:
        super().__init__(offer, Chunking(format_.count, 1), began)
        self._format = format_
        self.values = np.empty(format_.length, np.float32)

    def fits(self, chunk: int, values: Chunk) -> bool:
        """Whether a chunk can be these bytes: one rounded sum, or the parts of two replicas."""
        return self._format.fits(chunk, values, terms=2)

    def _put(self, chunk: int, values: Chunk) -> None:
        self.values[self._format.span(chunk)] = self._format.values(chunk, values)


class Transfers:
    """The state and the averages that are being fetched. Iteration yields averages first, as they expire sooner."""

    def __init__(self) -> None:
        self.state: ChunkFetch | None = None
        self.averages: dict[int, AverageFetch] = {}
        """Commit -> the fetch of the average that leads to it."""

    def __iter__(self) -> Iterator[ChunkFetch]:
        yield from [self.averages[commit] for commit in sorted(self.averages)]
        if self.state is not None:
            yield self.state

    def find(self, part: TransferKind, commit: int) -> ChunkFetch | None:
        """Return the transfer of a state or an average; None if it is not being fetched."""
        return next((fetch for fetch in self if (fetch.offer.part, fetch.offer.commit) == (part, commit)), None)

    def following(self, commit: int) -> AverageFetch | None:
        """Return the average that leads on from a commit; None if none is being fetched."""
        return next(
            (fetch for fetch in self.averages.values() if 0 <= commit == fetch.offer.commit - fetch.offer.length), None
        )

    def begin_state(self, fetch: ChunkFetch) -> None:
        """Fetch a state instead of an earlier one. Averages that lead to it are not needed."""
        self.state = fetch
        self.averages = {commit: average for commit, average in self.averages.items() if commit > fetch.offer.commit}

    @property
    def provided(self) -> bool:
        """Whether any of the transfers has a provider."""
        return any(fetch.providers for fetch in self)

    def without(self, peer: str) -> None:
        """Drop a provider: its outstanding chunks are requested from others."""
        for fetch in self:
            fetch.without(peer)

    def without_silent_providers(self) -> None:
        """Drop providers with outstanding chunks."""
        for fetch in self:
            for peer in fetch.outstanding:
                fetch.without(peer)

    def requests(self, reachable: Collection[str]) -> list[tuple[str, ChunkRequest]]:
        """Return the requests to send, each with its provider."""
        load: dict[str, int] = {}
        for fetch in self:
            fetch.owed(load)
        return [
            (provider, ChunkRequest(fetch.offer.part, fetch.offer.commit, chunk))
            for fetch in self
            for provider, chunk in fetch.ask(reachable, load)
        ]

    def clear(self) -> None:
        """Drop everything."""
        self.state = None
        self.averages.clear()
