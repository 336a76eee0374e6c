"""Finds a worker or a link that holds up a step, long before a timeout does.

An origin keeps a bounded number of microbatches in flight, and replaces each one that returns. So a worker or link that
is far slower than the plan assumes soon has all of them, and the others idle. The leader sees this in its own plan, and
needs no report. Other routes cost at most the time of one step, if the straggler has to discard its gradients. So the
leader chooses them when waiting would take longer than that.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from statistics import median_low

from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.shared.setup import StepSetup

PATIENCE = 0.25
"""A straggler is always waited for this share of the shortest timeout, so that a short delay changes no route."""

Segment = tuple[str, ...]
"""A part of a route: one worker, or the two workers at the ends of a link."""


@dataclass(frozen=True)
class Straggler:
    """A worker or link through which all microbatches in flight pass."""

    segment: Segment
    since: float
    """When this began."""
    returned: int
    """Microbatches that have returned since then."""
    due: float
    """When other routes become the quicker way to end the step, if no microbatch returns before."""


def segments(route: PlannedRoute) -> set[Segment]:
    """Return the workers and the links of a route."""
    return {*((worker,) for worker in route.replicas), *pairwise(route.replicas)}


class StragglerWatch[Key: Hashable]:
    """Lets the leader track which microbatches of one plan are in flight, from the completions alone.

    Args:
        setup: of the run.
        began: when the step began.
        routes: of the plan, in the order in which origins begin them.
        done: microbatches of the step that were done before this plan.
        steps: with local steps, those of the round so far, which all count as the step: a reset loses them all.
    """

    def __init__(
        self, setup: StepSetup, began: float, routes: Mapping[Key, PlannedRoute], done: int = 0, steps: int = 1
    ) -> None:
        self._microbatches = steps * setup.num_microbatches
        self._setup = setup
        self._began = began
        self._open = dict(routes)
        self._done = done
        self._places: dict[Key, int] = {}
        """Microbatch -> its *place*: how many have begun before it."""
        self._newest: dict[Segment, int] = {}
        """Segment -> the highest place of a microbatch that has passed it and is done."""
        self._shared: dict[Segment, tuple[float, int]] = {}
        """Segment of all routes in flight -> since when, and how many microbatches were done then."""
        self._flying: set[Key] = set()
        """The first microbatches of each origin that are not done."""
        self._passing: Counter[Segment] = Counter()
        """Segment -> microbatches in flight that pass it."""
        self._begun: Counter[str] = Counter()
        """Origin -> its microbatches in flight."""
        self._queued: dict[str, deque[Key]] = {}
        """Origin -> its other microbatches."""
        for key, route in self._open.items():
            self._queued.setdefault(route.origin, deque()).append(key)
            self._begin_next(route.origin)

    def completed(self, now: float, key: Key, share_without: Callable[[Segment], float]) -> Straggler | None:
        """Record a finished microbatch. Return the worker or link that all others in flight wait for, if there is one.

        `share_without` returns the share of its stage's speed that is left without a segment; 0 if it is needed.
        """
        if (route := self._open.pop(key, None)) is not None:
            self._done += 1
            self._land(key, route)
        if not self._done or not self._flying:
            return None
        flying = self._flying
        shared = [
            segment for segment in segments(self._open[next(iter(flying))]) if self._passing[segment] == len(flying)
        ]
        self._shared = {segment: self._shared.get(segment, (now, self._done)) for segment in shared}
        if not (avoidable := [segment for segment in sorted(shared) if share_without(segment) > 0]):
            return None
        median_place = median_low(self._places[other] for other in flying)
        # A segment is not the bottleneck if a later microbatch has passed it and overtaken half of those in flight.
        suspects = [segment for segment in avoidable if self._newest.get(segment, 0) <= median_place]
        likely = max(suspects, key=len, default=None)  # to avoid a link by mistake costs less than to avoid a worker
        return self._straggler(likely, share_without(likely)) if likely else None

    def _land(self, key: Key, route: PlannedRoute) -> None:
        passed = segments(route)
        place = self._places.get(key, 0)
        for segment in passed:
            self._newest[segment] = max(self._newest.get(segment, 0), place)
        if key in self._flying:
            self._flying.remove(key)
            self._passing.subtract(passed)
            self._begun[route.origin] -= 1
            self._begin_next(route.origin)

    def _begin_next(self, origin: str) -> None:
        """If an origin has room for another microbatch, give that its place."""
        queued = self._queued[origin]
        while queued and self._begun[origin] < self._setup.max_in_flight:
            if (key := queued.popleft()) in self._open:
                self._places[key] = len(self._places)
                self._flying.add(key)
                self._passing.update(segments(self._open[key]))
                self._begun[origin] += 1

    def _straggler(self, segment: Segment, share: float) -> Straggler:
        """Return a segment as a straggler, with the time until which the step waits for it.

        After t seconds, each microbatch that waits is expected to take t / (those that have returned + 1).
        """
        since, done = self._shared[segment]
        # The cost of other routes: a whole step at the pace before the straggler, with the speed left without it.
        step_s = (since - self._began) / done * self._microbatches / share
        waiting = sum(segment in segments(route) for route in self._open.values())
        returned = self._done - done
        # Waiting costs t * waiting / (returned + 1). Solve for the t at which that equals `step_s`.
        patience_s = max(PATIENCE * self._setup.min_timeout_s, step_s * (returned + 1) / waiting)
        return Straggler(segment, since, returned, since + patience_s)
