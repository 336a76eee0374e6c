"""How long a microbatch may take, by the pace of the many, and who is to blame for late ones. Pure."""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence
from statistics import median

from actors.steps.shared.setup import StepSetup
from actors.steps.shared.timers import FIRST, MAX_DOUBLINGS

SAMPLES = 1024
"""The newest microbatches whose times give the pace, if two steps have that many."""
# A microbatch is dropped after this many times the median time. Lower factors drop work that was merely queued, and
# higher ones leave cards idle.
LATE = 3.0
LATE_WHILE_IDLE = 1.5
STEPS_UNDER_WAY = 2
"""So a microbatch returns within the time of this many steps."""
# The spoilt routes from which a clear suspect is taken, and from which one of several equal ones is.
FEWEST_SPOILT = 4
MOST_SPOILT = 32


class Pace:
    """The times from the release of a microbatch to its return."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque()
        self._misses = 0
        """Recent deadlines that most of a step has missed. Each doubles the next: if everybody has become slower, the
        few microbatches that still return in time would never show it."""
        self._returns = 0
        self._shortest_s = math.inf
        self._inherited_s = math.inf

    def inherit(self, step_s: float) -> None:
        """A new leader continues a round, after one whose steps took this long.

        Microbatches that it has not released tell it nothing, and it cannot release more while one of them is lost.
        """
        self._inherited_s = STEPS_UNDER_WAY * step_s

    def returned(self, seconds: float, setup: StepSetup) -> None:
        """A microbatch has returned after this time."""
        self._returns += 1
        if self._returns % setup.num_microbatches == 0:
            self._misses = max(0, self._misses - 1)
        self._seconds.append(seconds)
        self._shortest_s = min(self._shortest_s, seconds)
        while len(self._seconds) > min(SAMPLES, 2 * setup.num_microbatches):
            self._seconds.popleft()

    @property
    def usual_s(self) -> float:
        """The median time; 0 before any microbatch has returned."""
        return median(self._seconds or [0.0])

    @property
    def shortest_s(self) -> float:
        """The time of a microbatch that has met no queue; 0 before any has returned."""
        return self._shortest_s if self._seconds else 0.0

    def end_round(self) -> None:
        """The next round begins with an empty pipeline, whose members may be slower."""
        self._shortest_s = min(self._seconds, default=math.inf)

    def missed(self) -> None:
        """Most of a step was missing at its deadline."""
        self._returns = 0
        self._misses = min(self._misses + 1, MAX_DOUBLINGS)

    def patience_s(self, setup: StepSetup, *, is_idle: bool, are_many: bool) -> float:
        """Return the time that a microbatch has.

        Args:
            setup: the run's settings.
            is_idle: whether the pipeline runs empty while it waits.
            are_many: whether most of its step is missing, too, so that the pace itself is in doubt.
        """
        if not self._seconds:
            seconds = min(FIRST * setup.min_timeout_s, max(LATE * self._inherited_s, setup.min_timeout_s))
        elif are_many or not is_idle:  # the floor leaves a weak card the time for its inner step
            seconds = max(LATE * median(self._seconds), setup.grace_s)
        else:
            seconds = max(LATE_WHILE_IDLE * median(self._seconds), setup.heartbeat_s)
        return seconds * 2.0**self._misses


def culprits(
    late: Iterable[Sequence[str]], timely: Iterable[Sequence[str]], contributors: Collection[str]
) -> dict[str, float]:
    """Return few members that explain all late routes -> the share of their routes that were timely.

    Only routes count, so nobody can blame a neighbour by a message. Of two equal suspects, a contributor is taken.
    """
    left = [set(route) for route in late]
    delivered = Counter(peer for route in timely for peer in set(route))
    found = {}
    while left:
        held = Counter(peer for route in left for peer in route)
        ranks = [(count / (count + delivered[peer] + 1), peer in contributors, peer) for peer, count in held.items()]
        worst = max(ranks)[-1]
        found[worst] = delivered[worst] / (delivered[worst] + held[worst])
        left = [route for route in left if worst not in route]
    return found


def spoiler(spoilt: Sequence[Sequence[str]], timely: Iterable[Sequence[str]], contributors: Collection[str]) -> str:
    """Return the contributor on whose routes values keep turning out not finite; empty while that is unclear."""
    scores = Counter(peer for route in spoilt for peer in route if peer in contributors)
    scores.subtract(peer for route in timely for peer in route if peer in scores)
    (worst, score), (_, second), *_ = *scores.most_common(2), ("", 0), ("", 0)
    is_clear = score - second >= FEWEST_SPOILT / 2 or len(spoilt) >= MOST_SPOILT
    return worst if score >= FEWEST_SPOILT and is_clear else ""
