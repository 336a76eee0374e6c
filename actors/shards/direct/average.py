"""The average of a stage's gradients over direct links: a reduce-scatter, and then an all-gather.

The gradient is one flat vector, which replicas may split differently over their ranks. It is cut into ranges at every
rank boundary of any replica, and each range into one *segment* per replica. A replica pulls its segments of all
gradients and adds them, and the others pull the sums. So all get the same bits, whatever their splits are.

For example, with 12 elements, a replica A of one rank and a replica B of two:

    elements     0 1 2   3 4 5   6 7 8   9 10 11
    ranges     | B's rank 0    | B's rank 1      |
    added by   | A     | B     | A     | B       |

A replica's own gradient is only read. The buffer for the average also takes the values that are pulled for the sums:
they wait in segments that the all-gather overwrites later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import Tensor

from actors.shards.direct.links import RankLinks, wait_for_all
from actors.shards.direct.offers import Key
from actors.steps.shared.arrays import rank_ranges
from sharding.accelerators import accelerator

GRADIENT = "gradient"
SUMS = "sums"


@dataclass(frozen=True)
class RemoteVector:
    """A flat vector of which each rank of a peer offers its part."""

    peer: str
    parts: Sequence[range]

    @classmethod
    def of(cls, links: RankLinks, peer: str, length: int) -> RemoteVector:
        """Return the division of a peer's vector. Raises TransferError."""
        return cls(peer, rank_ranges(length, len(links.endpoint_of(peer).addresses)))

    def pull(
        self, links: RankLinks, key: Key, start: int, target: Tensor, is_wanted: Callable[[], bool] | None = None
    ) -> Iterator[Future[None]]:
        """Begin to fill a tensor with the elements from `start` on; see `RankLinks.pull`."""
        for rank, part in enumerate(self.parts):
            first = max(start, part.start)
            last = min(start + len(target), part.stop)
            if first < last:
                piece = target[first - start : last - start]
                yield links.pull(self.peer, rank, key, first - part.start, piece, is_wanted)


def segments(own: range, parts: Sequence[Sequence[range]]) -> Iterator[list[range]]:
    """Yield the segment of each replica, for one range of `own` after the other. `parts` has each replica's ranks.

    The segments of a range are equally long. The few elements that are left over are a range of the first replica.
    """
    replicas = len(parts)
    cuts = {part.start for ranks in parts for part in ranks if own.start < part.start < own.stop}
    for start, stop in pairwise(sorted({own.start, own.stop, *cuts})):
        size = (stop - start) // replicas
        if size:
            yield [range(start + place * size, start + (place + 1) * size) for place in range(replicas)]
        if rest := range(start + replicas * size, stop):
            yield [rest, *[range(0)] * (replicas - 1)]


class AllReduce:
    """One rank's share of one attempt to add up the replicas' gradients. `DirectRank.average` runs it.

    Args:
        links: of this rank.
        replicas: the vector of each replica, in the order that all of them use; None for this one's.
        own: the elements of this rank.
        length: of the whole vector.
        ranks: the number of this replica's ranks.
    """

    def __init__(
        self, links: RankLinks, replicas: Sequence[RemoteVector | None], own: range, length: int, ranks: int
    ) -> None:
        self._links = links
        self._own = own
        self._place = replicas.index(None)
        self._others = {place: other for place, other in enumerate(replicas) if other is not None}
        parts = [rank_ranges(length, ranks) if other is None else other.parts for other in replicas]
        self._ranges = list(segments(own, parts))
        self.nbytes = 0
        """What this rank has pulled."""

    def run(self, attempt: Key, gradient: Tensor, average: Tensor, is_wanted: Callable[[], bool]) -> None:
        """Fill `average`. Raises TransferError, after which nothing writes to it any more.

        The sums stay offered under `(SUMS, *attempt)`, since another replica may be slower.
        """
        offers = self._links.offers
        offers.put((GRADIENT, *attempt), gradient)
        try:
            self._reduce_scatter((GRADIENT, *attempt), gradient, average, is_wanted)
            offers.put((SUMS, *attempt), average)
            self._all_gather((SUMS, *attempt), average, is_wanted)
        finally:  # a replica that has sent its sums has already pulled this gradient
            offers.withdraw((GRADIENT, *attempt))

    def _view(self, values: Tensor, segment: range) -> Tensor:
        return values[segment.start - self._own.start : segment.stop - self._own.start]

    def _reduce_scatter(self, key: Key, gradient: Tensor, average: Tensor, is_wanted: Callable[[], bool]) -> None:
        """Pull the other replicas' values of the own segments, and leave their sums in `average`."""
        pulls: list[Future[None]] = []
        sums: list[tuple[range, list[Tensor]]] = []
        for of_replicas in self._ranges:
            if not (owned := of_replicas[self._place]):
                continue
            terms: list[Tensor] = []
            for place, other in self._others.items():
                # The first term lands where the sum belongs. Each further one borrows its sender's segment, which the
                # all-gather fills later. Only the leftover elements have no such segment, and need a new buffer.
                waits_in = of_replicas[place] if terms else owned
                if waits_in:
                    terms.append(self._view(average, waits_in))
                else:
                    terms.append(accelerator(average.device).arriving((len(owned),), torch.float32, self._links.device))
                pulls += other.pull(self._links, key, owned.start, terms[-1], is_wanted)
                self.nbytes += terms[-1].nbytes
            sums.append((owned, terms))
        wait_for_all(pulls)
        for owned, (total, *terms) in sums:
            for term in (self._view(gradient, owned), *terms):
                total += term
        accelerator(average.device).wait_for_stream()  # the terms' places are overwritten next

    def _all_gather(self, key: Key, average: Tensor, is_wanted: Callable[[], bool]) -> None:
        """Pull the sums of all other segments from their owners."""
        pulls: list[Future[None]] = []
        for of_replicas in self._ranges:
            for place, other in self._others.items():
                if segment := of_replicas[place]:
                    target = self._view(average, segment)
                    pulls += other.pull(self._links, key, segment.start, target, is_wanted)
                    self.nbytes += target.nbytes
        wait_for_all(pulls)
