"""Chooses the route on which a token comes round soonest: a shortest cycle through one replica of each stage."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from actors.inference.serving.messages import ReplicaStatus

DOUBLING_ROUTES = 4
"""This many routes double the time that a replica is expected to need: a batch costs less than its tokens one by
one."""
UNMEASURED_S = 0.01
"""The assumed time of a batch in a stage that has not computed yet."""
AVOIDED_S = 1e6


def fastest_route(
    stages: Sequence[Mapping[str, ReplicaStatus]], own_routes: Mapping[str, int], avoided: Collection[str] = ()
) -> tuple[str, ...]:
    """Return peer ids by stage; none if no replicas are linked in a cycle.

    Args:
        stages: the replicas to choose from.
        own_routes: that pass a replica beside those in its status.
        avoided: replicas that are taken only if there is no other way.
    """
    costs = [_costs(replicas, own_routes, avoided) for replicas in stages]
    cycles = []
    for first, seconds in costs[0].items():
        paths: list[tuple[float, tuple[str, ...]]] = [(seconds, (first,))]
        for replicas, following in zip(stages, [*costs[1:], {first: 0.0}], strict=True):
            extended = (_extended(paths, replicas, peer, cost) for peer, cost in following.items())
            paths = [min(found) for found in extended if found]
        cycles += paths
    return min(cycles)[1][:-1] if cycles else ()


def _costs(
    replicas: Mapping[str, ReplicaStatus], own_routes: Mapping[str, int], avoided: Collection[str]
) -> dict[str, float]:
    """A replica that has not computed yet counts as the fastest one, so that it is tried."""
    fastest = min((status.batch_s for status in replicas.values() if status.batch_s), default=UNMEASURED_S)
    return {
        peer: (status.batch_s or fastest) * (1 + (status.routes + own_routes.get(peer, 0)) / DOUBLING_ROUTES)
        + AVOIDED_S * (peer in avoided)
        for peer, status in replicas.items()
    }


def _extended(
    paths: Sequence[tuple[float, tuple[str, ...]]], replicas: Mapping[str, ReplicaStatus], peer: str, cost: float
) -> list[tuple[float, tuple[str, ...]]]:
    """Return the paths whose last replica reaches a peer, each with that peer."""
    return [
        (seconds + round_trip / 2 + cost, (*path, peer))
        for seconds, path in paths
        if (round_trip := replicas[path[-1]].round_trips.get(peer)) is not None
    ]
