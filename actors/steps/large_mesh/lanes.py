"""Routes in a large mesh, where a worker must not need a link to each worker of the stages beside its own.

The workers of each stage lie side by side on a line, each as wide as it is fast. The line is cut into equal *lanes* of
about two workers, and each microbatch keeps to one lane. So work follows speed, and a worker meets about five others in
each direction. Workers lie in the order of their ids: a death or a join moves the others by less than a lane.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.packed_work import lane_stride
from actors.steps.shared.reachability import connected
from actors.steps.shared.route_choice import RouteChoice

LANE_WIDTH = 2
"""Workers of the largest stage in a lane. With one, a straggler cannot be told from the others of its routes."""
MAX_NEIGHBOURS = 8
"""The most neighbours of a worker in each direction. A route has more only to reach those that have counted its
microbatch, to avoid late workers, or if all others have as many."""


@dataclass
class LaneChoice(RouteChoice):
    """Chooses each route within its lane if it can, else as near to it as possible.

    Args:
        microbatches: of a step.
    """

    microbatches: int = 1

    def __post_init__(self) -> None:
        self._count = max(1, min(self.microbatches, max(map(len, self.stages)) // LANE_WIDTH))
        self._lanes = [self._divided(stage) for stage in self.stages]
        """Stage -> lane -> workers."""
        self._stride = lane_stride(self.microbatches)
        """Microbatches in a row go to lanes far apart, so that all lanes fill at the same pace."""
        self._stage_of = {worker: number for number, stage in enumerate(self.stages) for worker in stage}
        self._is_origin = frozenset(self.origins)
        self._onward: dict[str, list[str]] = {worker: [] for worker in self._stage_of}
        """Worker -> workers of the next stage that it sends to."""
        self._senders = dict.fromkeys(self._stage_of, 0)
        """Worker -> how many of the stage before send to it."""
        self._fed: dict[str, list[str]] = {origin: [] for origin in self.origins}
        """Origin -> other workers of stage 0 that it sends token ids to."""
        self._origin_of: dict[str, str] = {}

    def _divided(self, workers: Sequence[str]) -> list[list[str]]:
        lanes: list[list[str]] = [[] for _ in range(self._count)]
        ends = [0.0, *accumulate(self.speeds[worker] for worker in workers)]
        for worker, (start, end) in zip(workers, pairwise(ends), strict=True):
            first = min(int(start / ends[-1] * self._count + 1e-9), self._count - 1)
            for lane in lanes[first : max(first + 1, math.ceil(end / ends[-1] * self._count - 1e-9))]:
                lane.append(worker)
        return lanes

    def take(self, origin: str, replicas: Route) -> None:
        """Count a route that is in use, and its links."""
        super().take(origin, replicas)
        for one, other in pairwise(replicas):
            if other not in self._onward[one]:
                self._onward[one].append(other)
                self._senders[other] += 1
        if origin != replicas[0] and replicas[0] not in self._fed.setdefault(origin, []):
            self._fed[origin].append(replicas[0])
            self._origin_of[replicas[0]] = origin

    def choose(self, index: int, holders: Route) -> tuple[str, Route]:
        """Return origin and replicas for a microbatch; see `RouteChoice`."""
        index %= self.microbatches  # all steps of a round get the same routes, so its record names few exceptions
        lane = index * self._stride % self.microbatches * self._count // self.microbatches
        first = self._best(0, lane, index, "", holders)
        origin, first = self._with_origin(first, is_held=first == holders[0])
        replicas = [first]
        for stage in range(1, len(self.stages)):
            replicas.append(self._best(stage, lane, index, replicas[-1], holders))
            if not connected(replicas[-2], replicas[-1], self.unreachable):
                return super().choose(index, holders)
        self.take(origin, tuple(replicas))
        return origin, tuple(replicas)

    def _best(self, stage: int, lane: int, index: int, before: str, holders: Route) -> str:
        """Return the worker that follows `before`: the one that has the microbatch, else the nearest without a flaw."""
        holder = holders[stage] if self._stage_of.get(holders[stage]) == stage else ""
        if holder and self._flaws(before, holder)[:3] == (False, 0, False):
            return holder

        def load(worker: str) -> float:
            # A part of the load is random; else each worker would exchange activations with the same one only.
            return (self._assigned[worker] + 1 + self._jitter(zlib.crc32(worker.encode(), index))) / self.speeds[worker]

        usual = min(self._lanes[stage][lane], key=load)
        if not any(self._flaws(before, usual)):
            return usual
        ranked = []
        for workers in self._outwards(stage, lane, before):
            for worker in workers:
                cut, late, slow, crowded = self._flaws(before, worker)
                ranked.append((cut, late, slow, crowded and worker != holder, load(worker), worker))
            if ranked and not any((best := min(ranked))[:4]):
                return best[-1]
        best = min(ranked)
        return holder if holder and self._flaws(before, holder)[:3] <= best[:3] else best[-1]

    def _outwards(self, stage: int, lane: int, before: str) -> Iterator[Sequence[str]]:
        """Yield the workers of a lane, those that `before` sends to anyway, and those of lanes ever further away."""
        lanes = self._lanes[stage]
        yield lanes[lane]
        yield self._onward.get(before, ())
        for distance in range(1, self._count):
            yield [one for near in (lane - distance, lane + distance) if 0 <= near < self._count for one in lanes[near]]

    def _flaws(self, before: str, worker: str) -> tuple[bool, int, bool, bool]:
        """Return what speaks against a hop: it is cut, its end was late, it is slow, it needs one link too many."""
        late = self.late.get(worker, 0)
        if not before:
            return False, late, False, False
        onward = self._onward[before]
        crowded = worker not in onward and max(len(onward), self._senders[worker]) >= MAX_NEIGHBOURS
        return not connected(before, worker, self.unreachable), late, worker in self.slow_links.get(before, ()), crowded

    def _with_origin(self, first: str, *, is_held: bool) -> tuple[str, str]:
        """Return an origin for a worker of stage 0. If none has a link to spare, return one of its workers instead.

        That costs little: an origin has too few microbatches in flight to keep more workers busy.
        """
        if first in self._is_origin:
            return first, first
        known = self._origin_of.get(first)
        if known in self._is_origin and known not in self.late and connected(known, first, self.unreachable):
            return known, first
        able = [peer for peer in self.origins if connected(peer, first, self.unreachable)] or self.origins
        origin = min(able, key=lambda peer: (self.late.get(peer, 0), len(self._fed[peer]) / self.speeds[peer]))
        if is_held or len(self._fed[origin]) < MAX_NEIGHBOURS:
            return origin, first
        pairs = [(peer, worker) for peer in self.origins for worker in self._fed[peer]]
        return min(pairs, key=lambda pair: (self.late.get(pair[0], 0), self._load(pair[1])))

    def _load(self, worker: str) -> tuple[int, float]:
        return self.late.get(worker, 0), (self._assigned[worker] + 1) / self.speeds[worker]
