"""Chooses the route of each microbatch, also when some participants cannot reach each other.

Work follows measured throughput, as in SWARM (Ryabinin et al. 2023). A repeated microbatch returns to the replicas that
have counted it, or may have: if two replicas of a stage count it, one of them has to discard its whole step.
"""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.planned_route import PlannedRoute

# Which workers take part in a step when some participants cannot reach each other. Pure functions.
#
# Liveness under partial reachability: assume that reachability does not change any more, and that some member reaches a
# quorum of the voters and a route: a worker of each stage, each of which reaches the next one. Then the step is
# decided:
#
# 1. Such a member gets to lead. A leader that misses a quorum, a stage or a route pauses, and every heartbeat asks what
#    members hold and whom they reach. If one of them reaches a member that the leader misses, the leader steps down,
#    and the owner of the next ballot leads. All members own ballots in turn. A member that does not hear the leader
#    takes over after ten heartbeats. After the first round of turns, timeouts differ between members, so that those
#    that keep taking over from each other do not do so at the same time forever.
# 2. Its microbatches pass. The leader excludes no worker of one route, so each stage is served. The other workers that
#    remain reach all workers of their own stage, with which they average, and one of each neighbouring stage. A
#    repeated microbatch may then be unable to reach the workers that have counted it, so that others count it, too, and
#    must be reset. After a few resets the remaining workers therefore reach all workers of the neighbouring stages.
# 3. Averaging ends. A worker that stalls it twice is excluded from the step, which happens at most once for each
#    worker, as those that are needed for a route are the only ones to be readmitted.
#
# Limit: members that cannot reach the leader replace it every ten heartbeats. What was counted survives that, but an
# averaging round does not, so the round and the vote have to take less time.


Unreachable = Mapping[str, Collection[str]]
"""Worker -> peers that it cannot reach, as it reports."""
MANY_REPORTS = 3
"""A worker that this many others cannot reach, and that reports nobody itself, is taken for dead."""


def find_route(stages: Sequence[Collection[str]], unreachable: Unreachable) -> tuple[str, ...]:
    """Return one worker of each stage, each of which reaches the next one; empty if there is none.

    Args:
        stages: the workers of each stage. Earlier ones are preferred.
        unreachable: what they report.
    """
    routes: list[tuple[str, ...]] = [(worker,) for worker in stages[0]]
    for stage in stages[1:]:
        onward = [
            (worker, next((r for r in routes if connected(r[-1], worker, unreachable)), None)) for worker in stage
        ]
        routes = [(*route, worker) for worker, route in onward if route is not None]
    return routes[0] if routes else ()


def disconnected(
    stages: Sequence[Collection[str]],
    unreachable: Unreachable,
    corpus: Collection[str],
    *,
    strict: bool = False,
    founders: Collection[str] = (),
) -> set[str]:
    """Return the workers to exclude so that the others can finish the step; none if there is no route.

    Args:
        stages: the workers of each stage.
        unreachable: what they report.
        corpus: workers with the run's corpus. They are kept if possible.
        strict: the others reach all workers of neighbouring stages, and not only one of each.
        founders: of an open run. One of each stage is kept, whatever contributors say about it.
    """
    workers = {worker for stage in stages for worker in stage}
    if all(workers.isdisjoint(unreachable[worker]) for worker in workers):
        return set()
    pairs = []
    for number, stage in enumerate(stages):
        needed = set(stage).union(*_beside(stages, number)) if strict else set(stage)
        pairs += [(worker, other) for worker in stage for other in unreachable[worker] if other in needed]
    # After a mass loss the living have more conflicts than the dead, and hundreds cannot be excluded one by one.
    rank = _rank(pairs, corpus)
    reported = Counter(peer for _, peer in pairs)
    dead = {peer for peer, count in reported.items() if count >= MANY_REPORTS and not unreachable[peer]}
    if dead.issuperset(workers.intersection(corpus)):  # nobody else could begin a microbatch
        dead -= set(corpus)
    preferred = [sorted(stage, key=lambda one: (one in dead, rank(one))) for stage in stages]
    if founders:
        preferred = [[one for one in stage if one in founders] for stage in preferred]
    if not (route := set(find_route(preferred, unreachable))):
        return set()
    found = dead - route
    if founders and not route.isdisjoint(corpus):  # or homes without it would give way to a holder that has just died
        corpus = ()
    pairs = [pair for pair in pairs if found.isdisjoint(pair)]
    while pairs:
        found.add(max({worker for pair in pairs for worker in pair} - route, key=_rank(pairs, corpus)))
        pairs = [pair for pair in pairs if found.isdisjoint(pair)]
    while cut_off := _cut_off([[worker for worker in stage if worker not in found] for stage in stages], unreachable):
        found |= cut_off
    return found


def most_stranded(stages: Sequence[Collection[str]], unreachable: Unreachable, founders: Collection[str]) -> set[str]:
    """If no route is left, return contributors that reach nobody in a neighbouring stage.

    The only worker of a stage can strand all its neighbours, so only those with the most broken links are returned.
    """
    if find_route(stages, unreachable):
        return set()
    stranded = _cut_off(stages, unreachable).difference(founders)
    broken_links = {
        worker: sum(not connected(worker, other, unreachable) for beside in _beside(stages, number) for other in beside)
        for number, stage in enumerate(stages)
        for worker in stranded.intersection(stage)
    }
    most = max(broken_links.values(), default=0)
    return {worker for worker, count in broken_links.items() if count == most}


def _rank(pairs: Collection[tuple[str, str]], corpus: Collection[str]) -> Callable[[str], tuple[bool, int, int, str]]:
    """How much is gained without a worker. `pairs`: (who reports it, who cannot be reached) in one stage.

    Of two, that is the one that is reported: a worker that has just died is reported by others, and reports nothing.
    """
    conflicts = Counter(worker for pair in pairs for worker in pair)
    reported = Counter(peer for _, peer in pairs)
    return lambda worker: (worker not in corpus, conflicts[worker], reported[worker], worker)


def _beside(stages: Sequence[Collection[str]], number: int) -> list[Collection[str]]:
    return [*stages[max(0, number - 1) : number], *stages[number + 1 : number + 2]]


def _cut_off(stages: Sequence[Collection[str]], unreachable: Unreachable) -> set[str]:
    """Workers that reach no worker of a neighbouring stage."""
    return {
        worker
        for number, stage in enumerate(stages)
        for beside in _beside(stages, number)
        for worker in stage
        if not any(connected(worker, other, unreachable) for other in beside)
    }


def connected(one: str, other: str, unreachable: Unreachable) -> bool:
    """Whether two workers can send to each other."""
    return other not in unreachable[one] and one not in unreachable[other]


# Chooses the route of each microbatch: one replica of each stage, and the origin.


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
        if any(other in self.slow_links.get(one, ()) for one, other in pairwise(replicas)):
            replicas = self._around_slow_links(ranked, replicas)
        origin = replicas[0] if replicas[0] in self.origins else self._nearest_origin(replicas[0])
        self.take(origin, replicas)
        return origin, replicas

    def _around_slow_links(self, ranked: Sequence[Sequence[str]], replicas: Route) -> Route:
        """Return the best route without slow links; `replicas` if there is none, or if its workers are later."""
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
        """Return a load below 0.5. A CRC is linear, so by itself it often ranks the workers of two stages alike."""
        return (checksum * FIBONACCI_HASH % 2**32 if self.mixes else checksum) / 2**33

    def _nearest_origin(self, first: str) -> str:
        """Return the origin with the least work that reaches a replica of stage 0."""
        able = [peer for peer in self.origins if connected(peer, first, self.unreachable)] or self.origins
        return min(able, key=lambda peer: (self.late.get(peer, 0), (self._originated[peer] + 1) / self.speeds[peer]))
