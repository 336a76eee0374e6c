"""Which participant has counted which microbatches in a step, as far as the leader knows.

A replica has *counted* a microbatch once its gradient is in the replica's sum. The leader learns that from an origin
(`completed`), or from the replica's own `report`, which overrides what was known. The planner then asks what is
`missing`, who the `holders` of a microbatch are, and whom `to_reset` because two replicas of a stage have counted the
same one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set

from actors.steps.consensus.committed_view import Route


class CountedMicrobatches:
    """Microbatches that each participant has counted.

    Args:
        stages: number of stages.
        stage_of: peer id -> stage; None if it is not a member.
    """

    def __init__(self, stages: int, stage_of: Callable[[str], int | None]) -> None:
        self._stages = stages
        self._stage_of = stage_of
        self.workers: frozenset[str] = frozenset()
        """The workers of the step. Only what these have counted can be averaged."""
        self.counted: dict[str, dict[int, float]] = {}
        """Peer -> microbatch -> loss."""
        self.interrupted: set[str] = set()
        """Participants that have lost work since the last plan, also what they had begun."""
        self.ever_counted: set[int] = set()
        """Microbatches that any participant has counted in this step. If one is missing, its gradient was lost."""
        self.formerly: dict[str, set[int]] = {}
        """Peer -> microbatches that it had counted before it was cut off or reported otherwise."""
        self.removals = 0
        """How often counted microbatches were removed."""
        self._counters: dict[int, dict[str, int]] = {}
        """Microbatch -> members that have counted it -> their stage."""
        self._doubles: set[int] = set()
        """Microbatches that two replicas of a stage may have counted."""

    def report(self, peer: str, counted: Mapping[int, float]) -> None:
        """Replace what is known of a participant by its report."""
        known = self.counted.get(peer, {}).keys()
        if lost := known - counted.keys():
            self._remove(peer, lost)
        for index in counted.keys() - known:
            self._add(peer, index)
        self.counted[peer] = dict(counted)
        self.ever_counted.update(counted)

    def completed(self, index: int, loss: float, route: Iterable[str]) -> None:
        """An origin reports that a microbatch was completed by the participants of a route."""
        self.ever_counted.add(index)
        for peer in route:
            if index not in (counted := self.counted.setdefault(peer, {})):
                counted[index] = loss
                self._add(peer, index)

    def forget(self, peer: str) -> None:
        """Remove what a participant has counted."""
        self._remove(peer, self.counted.pop(peer, {}).keys())

    def _add(self, peer: str, index: int) -> None:
        if (stage := self._stage_of(peer)) is not None:
            counters = self._counters.setdefault(index, {})
            if stage in counters.values():
                self._doubles.add(index)
            counters[peer] = stage

    def _remove(self, peer: str, indices: Set[int]) -> None:
        self.removals += 1
        self.interrupted.add(peer)
        self.formerly.setdefault(peer, set()).update(indices)
        for index in indices:
            self._counters.get(index, {}).pop(peer, None)

    def _stages_of(self, index: int) -> list[int]:
        """Return the stage of each worker that has counted a microbatch."""
        return [stage for peer, stage in self._counters.get(index, {}).items() if peer in self.workers]

    def holders(self, index: int) -> Route:
        """Return who has counted a microbatch, one worker for each stage; empty strings where none has."""
        route = [""] * self._stages
        for peer, stage in sorted(self._counters.get(index, {}).items(), reverse=True):
            if peer in self.workers:
                route[stage] = peer
        return tuple(route)

    def missing(self, indices: Iterable[int]) -> list[int]:
        """Return microbatches that at least one stage has not counted."""
        return [index for index in indices if len(set(self._stages_of(index))) < self._stages]

    def is_doubled(self, index: int) -> bool:
        """Whether two workers of a stage have counted a microbatch."""
        return index in self._doubles and len(stages := self._stages_of(index)) > len(set(stages))

    def to_reset(self, lateness: Callable[[str], int] = lambda peer: 0) -> set[str]:
        """Return workers that must discard what they counted, as another replica has counted some of it, too.

        Of two replicas, that is the one that was late more often, and else the one with fewer microbatches. Routes
        avoid a late one: if it kept its gradients, the other one would count them again, without end.
        """
        peers = {peer for index in self._doubles if self.is_doubled(index) for peer in self._counters[index]}
        chosen: set[str] = set()
        taken: dict[int | None, set[int]] = {}
        for peer in sorted(peers & self.workers, key=lambda peer: (lateness(peer), -len(self.counted[peer]), peer)):
            in_stage = taken.setdefault(self._stage_of(peer), set())
            if in_stage.isdisjoint(self.counted[peer]):
                in_stage.update(self.counted[peer])
            else:
                chosen.add(peer)
        return chosen

    def loss(self, index: int) -> float:
        """Return the loss of a counted microbatch."""
        return self.counted[min(self.workers.intersection(self._counters[index]))][index]
