"""Which participant has counted which microbatches in a step, as far as the leader knows. Reports override it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from actors.steps.consensus.committed_view import Route


class CountedMicrobatches:
    """Microbatches that each participant has counted.

    Args:
        stages: number of stages.
        stage_of: peer id -> stage; None if it is not a member.
    """

    def __init__(self, stages: int, stage_of: Callable[[str], int | None]) -> None:
        self._stages, self._stage_of = stages, stage_of
        self.workers: frozenset[str] = frozenset()
        """Only what these have counted can be averaged."""
        self.counted: dict[str, dict[int, float]] = {}
        """Peer -> microbatch -> loss."""
        self.interrupted: set[str] = set()
        """Participants that have lost work since the last plan, also what they had begun."""
        self.ever_counted: set[int] = set()
        """Microbatches that any participant has counted in this step. If one is missing, its gradient was lost."""
        self.formerly: dict[str, set[int]] = {}
        """Peer -> microbatches that it had counted before it was cut off or reported otherwise."""
        self._distinct: frozenset[str] | None = None
        """Workers of which no two have counted the same, as long as nothing has changed that."""

    def report(self, peer: str, counted: Mapping[int, float]) -> None:
        """Replace what is known of a participant by its report."""
        if lost := self.counted.get(peer, {}).keys() - counted.keys():
            self.interrupted.add(peer)
            self.formerly.setdefault(peer, set()).update(lost)
        self._distinct = None
        self.counted[peer] = dict(counted)
        self.ever_counted.update(counted)

    def completed(self, index: int, loss: float, route: Iterable[str]) -> None:
        """An origin reports that a microbatch was completed by the participants of a route."""
        self.ever_counted.add(index)
        for peer in route:
            self.counted.setdefault(peer, {}).setdefault(index, loss)
        if sum(index in counted for counted in self.counted.values()) > self._stages or "" in self.holders(index):
            self._distinct = None

    def forget(self, peer: str) -> None:
        """Remove what a participant has counted."""
        self.formerly.setdefault(peer, set()).update(self.counted.pop(peer, ()))
        self.interrupted.add(peer)

    def holders(self, index: int) -> Route:
        """Return who has counted a microbatch, one worker for each stage; empty strings where none has."""
        found = [""] * self._stages
        for peer, indices in sorted(self._relevant()):
            stage = self._stage_of(peer)
            if index in indices and stage is not None and not found[stage]:
                found[stage] = peer
        return tuple(found)

    def missing(self, indices: Iterable[int]) -> list[int]:
        """Return microbatches that at least one stage has not counted."""
        wanted = list(indices)
        lacking = [set(wanted) for _ in range(self._stages)]
        for peer, counted in self._relevant():
            stage = self._stage_of(peer)
            if stage is not None:
                lacking[stage] = lacking[stage].difference(counted)  # takes the time of a step, not of the round
        missing = set[int]().union(*lacking)
        return [index for index in wanted if index in missing]

    def to_reset(self, lateness: Callable[[str], int] = lambda peer: 0) -> set[str]:
        """Return workers that must discard what they counted, as another replica has counted some of it, too.

        Of two replicas, that is the one that was late more often, and else the one with fewer microbatches. Routes
        avoid a late one: if it kept its gradients, the other one would count them again, without end.
        """
        chosen: set[str] = set()
        if self._distinct == self.workers:  # asked after each microbatch, and a round has many
            return chosen
        for stage in range(self._stages):
            peers = [peer for peer, _ in self._relevant() if self._stage_of(peer) == stage]
            taken: set[int] = set()
            for peer in sorted(peers, key=lambda peer: (lateness(peer), -len(self.counted[peer]), peer)):
                if not taken.isdisjoint(self.counted[peer]):
                    chosen.add(peer)
                else:
                    taken.update(self.counted[peer].keys())
        self._distinct = None if chosen else self.workers
        return chosen

    def _relevant(self) -> list[tuple[str, dict[int, float]]]:
        return [(peer, counted) for peer, counted in self.counted.items() if peer in self.workers]

    def loss(self, index: int) -> float:
        """Return the loss of a counted microbatch."""
        return next(counted[index] for _, counted in sorted(self._relevant()) if index in counted)
