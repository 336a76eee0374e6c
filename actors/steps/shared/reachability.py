"""Which workers take part in a step when some participants cannot reach each other. Pure functions.

A *worker* is a member that computes in the step. Workers report whom they cannot reach, and the leader excludes those
that `disconnected` returns. For example, two replicas of a stage that cannot reach each other cannot average, so one of
them sits the step out. In an open run, founders are trusted, and so are kept before contributors.

Liveness under partial reachability: assume that reachability does not change any more, and that some member reaches a
quorum of the voters and a route: a worker of each stage, each of which reaches the next one. Then the step is
decided:

1. Such a member gets to lead. A leader that misses a quorum, a stage or a route pauses, and every heartbeat asks what
   members hold and whom they reach. If one of them reaches a member that the leader misses, the leader steps down,
   and the owner of the next ballot leads. All members own ballots in turn. A member that does not hear the leader
   takes over after ten heartbeats. After the first round of turns, timeouts differ between members, so that those
   that keep taking over from each other do not do so at the same time forever.
2. Its microbatches pass. The leader excludes no worker of one route, so each stage is served. The other workers that
   remain reach all workers of their own stage, with which they average, and one of each neighbouring stage. A
   repeated microbatch may then be unable to reach the workers that have counted it, so that others count it, too, and
   must be reset. After a few resets the remaining workers therefore reach all workers of the neighbouring stages.
3. Averaging ends. A worker that stalls it twice is excluded from the step, which happens at most once for each
   worker, as those that are needed for a route are the only ones to be readmitted.

Limit: members that cannot reach the leader replace it every ten heartbeats. What was counted survives that, but an
averaging round does not, so the round and the vote have to take less time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence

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
        extended = []
        for worker in stage:
            route = next((route for route in routes if connected(route[-1], worker, unreachable)), None)
            if route is not None:
                extended.append((*route, worker))
        routes = extended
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
    # Collect the conflicts: pairs that must reach each other, and do not.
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
    # Protect one complete route from exclusion, so that every stage stays served.
    preferred = [sorted(stage, key=lambda worker: (worker in dead, rank(worker))) for stage in stages]
    if founders:
        preferred = [[worker for worker in stage if worker in founders] for stage in preferred]
    if not (route := set(find_route(preferred, unreachable))):
        return set()
    excluded = dead - route
    # In an open run whose route has a worker with the corpus, stop favouring such workers. Otherwise contributors
    # without the corpus would be excluded in favour of a founder that has the corpus, and has just died.
    if founders and not route.isdisjoint(corpus):
        corpus = ()
    pairs = [pair for pair in pairs if excluded.isdisjoint(pair)]
    # Exclude the worst worker until no conflict is left, and then all that have lost a neighbouring stage by that.
    while pairs:
        excluded.add(max({worker for pair in pairs for worker in pair} - route, key=_rank(pairs, corpus)))
        pairs = [pair for pair in pairs if excluded.isdisjoint(pair)]
    while True:
        remaining = [[worker for worker in stage if worker not in excluded] for stage in stages]
        cut_off = _cut_off(remaining, unreachable)
        if not cut_off:
            break
        excluded |= cut_off
    return excluded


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
    """Return a sort key that is highest for the worker that is best excluded.

    `pairs` are conflicts: (who reports it, who cannot be reached). Of two workers in conflict, the reported one ranks
    higher, because a worker that has just died is reported by others, and reports nothing.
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
