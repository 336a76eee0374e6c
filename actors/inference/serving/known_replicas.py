"""What an entry knows of the replicas from which it chooses routes. It asks them only while it has a use for that."""

from __future__ import annotations

import heapq
import zlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

from actors.inference.serving.context import ServingContext
from actors.inference.serving.messages import MAX_LISTED, ReplicaStatus, StatusRequest

MAX_CANDIDATES = 8
"""The most replicas of each stage that are considered: the nearest ones. More spread the load further, and cost more
messages."""
SILENT_TICKS = 4
"""Without a status, after which another replica takes over. With fewer, a busy machine loses its routes; with more,
answers stand still for longer when one freezes."""


class KnownReplicas:
    """The newest status of each replica that was asked."""

    def __init__(self, context: ServingContext) -> None:
        self._context = context
        self.round = 0
        """Number of the last request."""
        self.statuses: dict[str, ReplicaStatus] = {}
        self._unanswered: Counter[str] = Counter()
        """Ticks since the last status of each replica that was asked."""
        self._candidates: list[list[str]] | None = None

    @property
    def candidates(self) -> list[list[str]]:
        """The replicas that routes may pass, by stage."""
        if self._candidates is None:
            self._candidates = [self._nearest(stage) for stage in range(self._context.setup.stages)]
        return self._candidates

    def _nearest(self, stage: int) -> list[str]:
        context = self._context
        peers = [one.peer_id for one in context.situation.view.replicas(stage) if one.peer_id in context.reachable]
        if len(peers) <= MAX_CANDIDATES:
            return peers
        # Entries that have measured nothing yet do not all choose the same ones.
        return heapq.nsmallest(
            MAX_CANDIDATES,
            peers,
            key=lambda peer: (context.round_trip(peer), zlib.crc32(f"{context.me}{peer}".encode())),
        )

    def members_changed(self) -> None:
        """Forget those that are lost or have another stage."""
        before = self._candidates or ()
        self._candidates = None
        for stage, peers in enumerate(before):
            for peer in peers:
                if not self._context.serves(peer, stage):
                    self.forget(peer)

    def forget(self, peer: str) -> None:
        """Its status is out of date."""
        self.statuses.pop(peer, None)
        self._unanswered.pop(peer, None)

    def clear(self) -> None:
        """Nobody is asked any more."""
        self.statuses.clear()
        self._unanswered.clear()
        self._candidates = None

    def ask(self, versions: Collection[int], hops: Collection[str], oldest: int) -> None:
        """Ask the candidates, and the `hops` of routes that are open; see `StatusRequest`."""
        self.round += 1
        stages = self.candidates
        listed = tuple(sorted(versions)[:MAX_LISTED])
        following = {peer: stages[(stage + 1) % len(stages)] for stage, peers in enumerate(stages) for peer in peers}
        asked = sorted({*following, *hops})
        for peer in self._unanswered.keys() - asked:
            self.forget(peer)
        for peer in asked:
            self._unanswered.setdefault(peer, 0)
            self._context.send(peer, StatusRequest(self.round, listed, tuple(following.get(peer, ())), oldest))

    def take(self, peer: str, status: ReplicaStatus) -> None:
        """A replica has answered."""
        if peer in self._unanswered:
            self.statuses[peer] = status
            self._unanswered[peer] = 0
        else:
            self._context.ignored["a status that was not asked for"] += 1

    def tick(self) -> None:
        """Count the silence."""
        self._unanswered.update(list(self._unanswered))

    @property
    def unresponsive(self) -> set[str]:
        """Replicas that are silent, or whose shards are."""
        silent = {peer for peer, ticks in self._unanswered.items() if ticks > SILENT_TICKS}
        return silent | {peer for peer, status in self.statuses.items() if status.is_stuck}

    def awaited(self, version: int, since: int) -> set[str]:
        """Return candidates that may soon have a version: they have not answered round `since`, or are behind."""
        return {
            peer
            for peers in self.candidates
            for peer in peers
            if (status := self.statuses.get(peer)) is None
            or (version not in status.versions and (status.round < since or 0 <= status.held < version))
        }

    def with_version(self, version: int, without: Collection[str] = ()) -> list[dict[str, ReplicaStatus]]:
        """Return the candidates that can answer with a version, by stage."""
        able = {peer: one for peer, one in self.statuses.items() if version in one.versions and peer not in without}
        return [{peer: able[peer] for peer in peers if peer in able} for peers in self.candidates]

    def max_context(self) -> int:
        """Return the tokens of the longest text for which the model is made and some replica of each stage has room."""
        most = self._context.setup.offered_context
        stages = ([self.statuses[peer] for peer in peers if peer in self.statuses] for peers in self.candidates)
        return min(most, *(max((one.cache_tokens or most for one in stage), default=most) for stage in stages))

    def missing_stage(self) -> str:
        """Return a sentence about the first stage that nobody can serve; empty if there is none."""
        for stage, peers in enumerate(self.candidates):
            statuses = [self.statuses[peer] for peer in peers if peer in self.statuses]
            if not statuses:
                return f"No replica of stage {stage} can be reached."
            if all(status.held < 0 for status in statuses):
                return f"No replica of stage {stage} has loaded its weights yet. Try again in a minute."
        return ""

    def all_stages_answer(self) -> bool:
        """Whether a replica of each stage has reported, with or without its weights."""
        return all(any(peer in self.statuses for peer in peers) for peers in self.candidates)

    def unserved_stage(self) -> str:
        """The same, as far as that is known without asking anybody."""
        stage = next((stage for stage, peers in enumerate(self.candidates) if not peers), None)
        return "" if stage is None else f"No replica of stage {stage} can be reached."


# Chooses the route on which a token comes round soonest: a shortest cycle through one replica of each stage.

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
