"""What a replica that is behind fetches at one time: the state of one commit, and averages of later commits."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from actors.steps.state_transfer.chunk_fetch import AverageFetch, ChunkFetch
from actors.steps.state_transfer.messages import ChunkRequest, TransferKind


class Transfers:
    """Iterating yields averages first, because replicas provide them for a short time only."""

    def __init__(self) -> None:
        self.state: ChunkFetch | None = None
        self.averages: dict[int, AverageFetch] = {}
        """By the commit to which each of them leads."""

    def __iter__(self) -> Iterator[ChunkFetch]:
        yield from [self.averages[commit] for commit in sorted(self.averages)]
        if self.state is not None:
            yield self.state

    def find(self, part: TransferKind, commit: int) -> ChunkFetch | None:
        """Return the transfer of a state or an average; None if it is not being fetched."""
        return next((one for one in self if (one.offer.part, one.offer.commit) == (part, commit)), None)

    def following(self, commit: int) -> AverageFetch | None:
        """Return the average that leads on from a commit; None if none is being fetched."""
        return next((one for one in self.averages.values() if 0 <= commit == one.offer.commit - one.offer.length), None)

    def begin_state(self, fetch: ChunkFetch) -> None:
        """Fetch a state instead of an earlier one. Averages that lead to it are not needed."""
        self.state = fetch
        self.averages = {commit: one for commit, one in self.averages.items() if commit > fetch.offer.commit}

    @property
    def provided(self) -> bool:
        """Whether any replica provides anything of it."""
        return any(one.providers for one in self)

    def without(self, peer: str) -> None:
        """Drop a provider: its outstanding chunks are requested from others."""
        for one in self:
            one.without(peer)

    def without_silent_providers(self) -> None:
        """Drop providers with outstanding chunks."""
        for one in self:
            for peer in one.outstanding:
                one.without(peer)

    def requests(self, reachable: Collection[str]) -> list[tuple[str, ChunkRequest]]:
        """Return the requests to send, each with its provider."""
        load: dict[str, int] = {}
        for one in self:
            one.owed(load)
        return [
            (provider, ChunkRequest(one.offer.part, one.offer.commit, chunk))
            for one in self
            for provider, chunk in one.ask(reachable, load)
        ]

    def clear(self) -> None:
        """Drop everything."""
        self.state = None
        self.averages.clear()
