"""The one rule by which a home is admitted, stays and returns: the slowest link with which it helps. Pure.

A round takes the time of its work and that of its average. A further home may shorten the first, and its part may
lengthen the second. So the rule finds the fastest crowd, and takes everybody whose part fits into that crowd's average.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from dataclasses import dataclass

from actors.steps.shared.measured_speeds import FASTEST_UPLINK
from actors.steps.shared.setup import StepSetup

MBIT = 125e3
"""Bytes/s."""
TOLERATED = 0.005
"""The share by which a home may lengthen a round. No measurement could tell that from nothing."""
SURELY_ENOUGH = 0.75 * FASTEST_UPLINK
"""No more is ever asked for, since higher rates cannot be measured."""
LAB_UPLINK = 500 * MBIT
"""What the lab is assumed to have for sums. No founder can measure the link that all of them share."""
MEASURING_ERROR = 0.9
"""A member is measured in every round. This share of the needed uplink counts as enough."""
STEP = 1.1
"""Crowds are compared whose slowest uplinks differ by this factor."""


@dataclass(frozen=True)
class Offer:
    """What a home can do."""

    tokens_per_s: float
    uplink: float
    """The bytes/s of its link's slower direction. It sends a part and receives a sum of the same size."""


def needed_uplink(setup: StepSetup, cards: Sequence[float], homes: Sequence[Offer]) -> float:
    """Return the bytes/s that a home needs in each direction; 0 if nothing is known yet.

    Args:
        setup: the run's settings.
        cards: the tokens/s of each founder that computes.
        homes: all that could take part.
    """
    if not (setup.part_bytes and cards):
        return 0.0
    fastest_first = sorted(homes, key=lambda home: home.tokens_per_s, reverse=True)
    limits = {STEP ** math.floor(math.log(home.uplink, STEP) - 1e-9) for home in homes}
    crowds = ([home for home in fastest_first if home.uplink >= limit] for limit in (math.inf, *limits))
    work_s, average_s = min(((_work_s(setup, cards, crowd), _average_s(setup, crowd)) for crowd in crowds), key=sum)
    allowed_s = average_s + max(setup.heartbeat_s, TOLERATED * (work_s + average_s))
    return min(SURELY_ENOUGH, setup.part_bytes / allowed_s)


def _work_s(setup: StepSetup, cards: Sequence[float], homes: Sequence[Offer]) -> float:
    """Each machine goes to the slowest stage that it may have. A single home needs a card beside it, as its twin."""
    reserved = len(setup.layout.reserved)
    opened = [(0.0, 0)] * (setup.stages - reserved)
    for home in homes:
        speed, count = opened[0]
        heapq.heapreplace(opened, (speed + home.tokens_per_s, count + 1))
    fewest = 2 if setup.layout.holders else math.inf
    stages = sorted([(count >= fewest, speed) for speed, count in opened] + [(False, 0.0)] * reserved)
    for card in sorted(cards, reverse=True):
        heapq.heapreplace(stages, (True, stages[0][1] + card))
    slowest = min(speed for _, speed in stages)
    return setup.most_microbatches * setup.tokens_per_microbatch / slowest if slowest else math.inf


def _average_s(setup: StepSetup, homes: Sequence[Offer]) -> float:
    """Each home sends its part. All uplinks together, the lab's too, carry twice as much."""
    uplinks = [min(home.uplink, FASTEST_UPLINK) for home in homes]
    together = 2 * len(uplinks) / (sum(uplinks) + LAB_UPLINK)
    return max(setup.part_host_s, setup.part_bytes * max(together, 1 / min(uplinks, default=math.inf)))
