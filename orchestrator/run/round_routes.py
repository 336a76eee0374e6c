"""The routes that the reference follows with local steps: those of a run's journal, or regular ones. No torch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

Route = tuple[str, ...]
"""The replica of each stage that counts a microbatch."""


@dataclass(frozen=True)
class RoundRoutes:
    """Who has computed what in one round."""

    first: int
    """The step that begins it."""
    routes: Sequence[Sequence[Route]]
    """Of each microbatch of each of its steps."""

    @property
    def steps(self) -> range:
        """The steps of the round."""
        return range(self.first, self.first + len(self.routes))


def regular_routes(rounds: Iterable[range], stages: int, replicas: int, microbatches: int) -> Iterator[RoundRoutes]:
    """Yield rounds in which the microbatches of the run go to the replicas in turn, to the same one in every stage."""
    for steps in rounds:
        numbers = (range(step * microbatches, (step + 1) * microbatches) for step in steps)
        yield RoundRoutes(steps.start, [[(str(one % replicas),) * stages for one in step] for step in numbers])
