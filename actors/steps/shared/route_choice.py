"""Chooses the route of each microbatch, also when some participants cannot reach each other.

Work follows measured throughput, as in SWARM (Ryabinin et al. 2023). A repeated microbatch returns to the replicas that
have counted it, or may have: if two replicas of a stage count it, one of them has to discard its whole step.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.shared.reachability import Unreachable, connected, find_route

# 2^32 over the golden ratio, the multiplier of Fibonacci hashing.
FIBONACCI_HASH = 2_654_435_769


@dataclass
class RouteChoice:
    """Chooses routes one after the other, each with regard to those before it.

    Args:
        stages: workers of each stage; some route passes through all of them.
        origins: workers that can originate microbatches; not empty.
        speeds: worker -> tokens/s.
        unreachable: worker -> peers that it cannot reach.
        late: worker -> how often it has not answered in time. It gets work only if its stage has no better one.
        slow_links: worker -> workers of the next stage that it should not send to, if there is another way.
        mixes: whether the stages choose independently, so that losses can tell any two workers apart.
    """

    stages: Sequence[Sequence[str]]
    origins: Sequence[str]
    speeds: Mapping[str, float]
    unreachable: Unreachable
    late: Mapping[str, int]
    slow_links: Unreachable = field(default_factory=dict)
    mixes: bool = field(default=False, kw_only=True)
    _assigned: Counter[str] = field(default_factory=Counter)
    """Worker -> microbatches that it computes."""
    _originated: Counter[str] = field(default_factory=Counter)

    def take(self, origin: str, replicas: Route) -> None:
        """Count a route that is in use."""
        self._assigned.update(replicas)
        self._originated[origin] += 1

    def add_queued(self, routes: Iterable[PlannedRoute]) -> None:
        """Count the work that earlier plans have given, also to members that get no more."""
        for route in routes:
            self._assigned.update(route.replicas)
            self._originated[route.origin] += 1

    def choose(self, index: int, holders: Route) -> tuple[str, Route]:
        """Return origin and replicas for a microbatch. `holders`: the replica of each stage that has it, or "".

        The origin is the replica of stage 0 if possible, so that the token ids need not travel.
        """
        ranked = [self._ranked(stage, index, holder) for stage, holder in enumerate(holders)]
        replicas = find_route(ranked, self.unreachable)
        if any(receiver in self.slow_links.get(sender, ()) for sender, receiver in pairwise(replicas)):
            replicas = self._around_slow_links(ranked, replicas)
        origin = replicas[0] if replicas[0] in self.origins else self._nearest_origin(replicas[0])
        self.take(origin, replicas)
        return origin, replicas

    def _around_slow_links(self, ranked: Sequence[Sequence[str]], replicas: Route) -> Route:
        """Return the best route without slow links; `replicas` if there is none, or if its workers were late more
        often."""
        avoided = {peer: {*others, *self.slow_links.get(peer, ())} for peer, others in self.unreachable.items()}
        routes = [route for route in (find_route(ranked, avoided), replicas) if route]
        return min(routes, key=lambda route: sum(self.late.get(worker, 0) for worker in route))

    def _ranked(self, stage: int, index: int, holder: str) -> list[str]:
        """Return the workers of a stage, the best one for a microbatch first."""
        held = holder in self.stages[stage]

        def rank(worker: str) -> tuple[int, bool, float]:
            # A part of the load is random; else each replica would exchange activations with the same one only.
            load = self._assigned[worker] + 1 + self._jitter(zlib.crc32(f"{worker}/{index}".encode()))
            return self.late.get(worker, 0), held and worker != holder, load / self.speeds[worker]

        return sorted(self.stages[stage], key=rank)

    def _jitter(self, checksum: int) -> float:
        """Turn a checksum into a pseudo-random load below 0.5.

        A CRC is linear, so by itself it often ranks the workers of two stages alike. `mixes` scrambles it first.
        """
        return (checksum * FIBONACCI_HASH % 2**32 if self.mixes else checksum) / 2**33

    def _nearest_origin(self, first: str) -> str:
        """Return the origin with the least work that reaches a replica of stage 0."""
        able = [peer for peer in self.origins if connected(peer, first, self.unreachable)] or self.origins
        return min(able, key=lambda peer: (self.late.get(peer, 0), (self._originated[peer] + 1) / self.speeds[peer]))
