"""Who adds how much of an average, by both directions of every link. Pure; the leader and the planner both use it.

A *party* is what stands behind one link: a home, or the machines that a site has in a stage. Each sum enters a party
once. So in a stage with N parts and M parties, one that has n parts and adds the share s of the chunks

    sends     n (1 - s) + s (M - 1)   vectors: its parts of the other chunks, and its sums
    receives  (1 - s) + s (N - n)     vectors: the other sums, and the others' parts of its chunks
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from actors.steps.averaging.ownership import FEWEST_PARTS, MAX_WEIGHT, WORTHWHILE

OVERRATED = 1.25
"""A site's rates may be too high by this factor. Holders add only if the average would be no longer even then."""
BISECTIONS = 24


@dataclass(frozen=True)
class Party:
    """The machines of one stage that share a link."""

    up: float
    """Vectors a second. It is infinite for a listener for which nobody waits."""
    down: float
    parts: int = 1
    holders: int = 0
    """Its machines that have no part, but could add chunks."""
    adds: bool = True
    """Whether its machines with a part may add chunks."""


@dataclass(frozen=True)
class StageShares:
    """One stage's average. The tuples have a value for each party."""

    shares: tuple[float, ...]
    traffic: tuple[tuple[float, float], ...]
    """The vectors that it sends, and those that it receives."""
    seconds: float
    """The time of the busiest link."""
    holders_add: bool = False


def round_shares(stages: Sequence[Sequence[Party]], least_s: float = 0.0) -> list[StageShares]:
    """Return the shares of each stage. Holders add chunks only where that shortens the slowest stage's average.

    Args:
        stages: the parties of each stage. A site appears in each with that stage's share of its link.
        least_s: the time that the hosts need, however fast the links are.
    """
    without = [_fastest(parties, holders_add=False) for parties in stages]
    with_holders = [
        _fastest(parties, holders_add=True) if _has_use_for_holders(parties) else alone
        for parties, alone in zip(stages, without, strict=True)
    ]
    shortest_s = max([least_s, *(stage.seconds for stage in with_holders)])
    if OVERRATED * shortest_s > max((stage.seconds for stage in without), default=0.0):
        return without
    return [
        alone if alone.seconds <= shortest_s else helped for alone, helped in zip(without, with_holders, strict=True)
    ]


def _has_use_for_holders(parties: Sequence[Party]) -> bool:
    return any(party.holders for party in parties) and sum(party.parts for party in parties) >= FEWEST_PARTS


def with_shares(parties: Sequence[Party], shares: Sequence[float], *, holders_add: bool = False) -> StageShares:
    """Return what these shares cost."""
    parts = sum(party.parts for party in parties)
    traffic = tuple(
        (party.parts * (1 - share) + share * (len(parties) - 1), 1 - share + share * (parts - party.parts))
        for party, share in zip(parties, shares, strict=True)
    )
    times = (max(up / party.up, down / party.down) for party, (up, down) in zip(parties, traffic, strict=True))
    return StageShares(tuple(shares), traffic, max(times, default=0.0), holders_add)


def _fastest(parties: Sequence[Party], *, holders_add: bool) -> StageShares:
    """Find the shortest time in which the parties together can add all chunks."""
    able = [bool(party.parts and party.adds) or bool(holders_add and party.holders) for party in parties]
    if not any(able):  # somebody has to add
        able = [bool(party.parts or party.holders) for party in parties]
    if not any(able):
        return with_shares(parties, [0.0] * len(parties))
    parts = sum(party.parts for party in parties)

    def capacities(seconds: float) -> list[float]:
        return [
            _capacity(party, seconds, parts, len(parties)) if may_add else 0.0
            for party, may_add in zip(parties, able, strict=True)
        ]

    too_short_s = 0.0
    enough_s = min(
        (parts + len(parties)) / min(party.up, party.down)
        for party, may_add in zip(parties, able, strict=True)
        if may_add
    )
    for _ in range(BISECTIONS):
        middle_s = (too_short_s + enough_s) / 2
        if sum(capacities(middle_s)) >= 1:
            enough_s = middle_s
        else:
            too_short_s = middle_s
    found = capacities(enough_s)
    total = sum(found)
    choices = [[capacity / total for capacity in found]]
    for place, party in enumerate(parties):
        if able[place] and party.parts >= len(parties):  # a site with that many parts sends less the more it adds
            choices.append([float(other == place) for other in range(len(parties))])
    costs = (with_shares(parties, shares, holders_add=holders_add) for shares in choices)
    return min(costs, key=lambda stage: stage.seconds)


def _capacity(party: Party, seconds: float, parts: int, parties: int) -> float:
    """Return the largest share that a party can add in this time."""
    share = 1.0
    sent_for_all = parties - 1 - party.parts
    if sent_for_all > 0 and party.up < math.inf:
        share = min(share, (seconds * party.up - party.parts) / sent_for_all)
    received_for_all = parts - party.parts - 1
    if received_for_all > 0 and party.down < math.inf:
        share = min(share, (seconds * party.down - 1) / received_for_all)
    return max(0.0, share)


def whole_weights(parties: Sequence[Party], shares: Sequence[float], adders: Sequence[int]) -> tuple[int, ...]:
    """Return the weight of each adding machine of each party, for a leader's order.

    Args:
        parties: of one stage.
        shares: of the parties. Some party with adders has one.
        adders: how many machines of each party add chunks.
    """
    each = [share / count if count else 0.0 for share, count in zip(shares, adders, strict=True)]

    def rounded(most: int) -> tuple[int, ...]:
        return tuple(round(most * share / max(each)) for share in each)

    def seconds(weights: tuple[int, ...]) -> float:
        totals = [weight * count for weight, count in zip(weights, adders, strict=True)]
        return with_shares(parties, [total / sum(totals) for total in totals]).seconds

    # Many homes have the same small weight beside a fast site, so it matters how that is rounded.
    best = min(map(rounded, range(MAX_WEIGHT, MAX_WEIGHT // 2, -1)), key=seconds)
    return best if seconds(best) < WORTHWHILE * seconds(rounded(1)) else rounded(1)


# How much of its link a site is believed to have for one stage's average. Pure.
#
# No founder can measure a link that it shares: it sees all of it while the others are silent, and its traffic inside
# the site is faster still. So the leader goes by what averages have moved, and tries a little more in the next round.


RECOVERY = 1.02
"""A rate that has fallen regains this factor in each round, up to the first guess. Nothing else would show that a link
has recovered while it is thought too slow to be used."""
AFTER_STALL = 0.5
UP = 0
DOWN = 1
LONGEST_REST = 16
LONGEST_HELP = 32
"""In rounds. After this many in which sites have added chunks, the homes show once more what they can do alone."""


@dataclass
class SiteRate:
    """One direction of the link. All rates are in bytes/s."""

    first_guess: float
    believed: float
    seen: float = 0.0
    """What the last average that has used this direction has moved."""

    def within(self, measured: float) -> float:
        """Return the believed rate. Where it exceeds what the site's members have measured, an average must show it."""
        return min(self.believed, max(measured, OVERRATED * self.seen))

    def averaged(self, seen: float, *, was_late: bool) -> None:
        """An average has moved this rate. If it was late, the link may have had no more."""
        self.seen = seen or self.seen
        if was_late and seen:
            self.believed = OVERRATED * seen
        else:
            self.believed = max(self.believed, OVERRATED * seen, min(self.first_guess, RECOVERY * self.believed))

    def stalled(self) -> None:
        """An average was given up because of the site."""
        self.believed *= AFTER_STALL


@dataclass(frozen=True)
class SiteLoad:
    """What one attempt at an average asks of a site's link. The pairs are for uplink and downlink."""

    members: frozenset[str]
    rates: tuple[SiteRate, SiteRate]
    nbytes: tuple[float, float]
    adds: bool
    """Whether the site adds chunks. Otherwise no share could make its load smaller."""
    busiest: int
    """The direction for which the plan has the longer time, `UP` or `DOWN`."""

    def averaged(self, seconds: float, *, was_late: bool, too_slow: Collection[int] = ()) -> None:
        """The attempt has taken this time.

        Args:
            seconds: of the attempt.
            was_late: whether that is clearly more than was planned.
            too_slow: the directions that have held most homes back. Without any, the cause of a delay is unknown, and
                only the busiest direction loses, at most what a stall costs.
        """
        blamed = (too_slow or [self.busiest]) if was_late and self.adds else ()
        for direction, (rate, nbytes) in enumerate(zip(self.rates, self.nbytes, strict=True)):
            least = 0.0 if too_slow else AFTER_STALL * rate.believed
            rate.averaged(nbytes / seconds, was_late=direction in blamed)
            rate.believed = max(least, rate.believed)


@dataclass
class SiteHelp:
    """Whether sites have shortened a stage's average by adding chunks.

    Homes that exchange most bytes with a slow site measure its link instead of their own, and then seem to need it all
    the more. So the time that counts is the one which they would have taken before the sites began to add.
    """

    alone_s: float = 0.0
    """That time; 0 if it has to be found anew."""
    rest: int = 0
    """The rounds in which sites add nothing."""
    _next_rest: int = 1
    _rounds: int = 0

    def averaged(self, seconds: float, *, sites_added: bool) -> None:
        """An average has taken this time."""
        if not sites_added:
            self.alone_s = 0.0
            self.rest = max(0, self.rest - 1)
            self._rounds = 0
            return
        self._rounds += 1
        if seconds > self.alone_s:
            self.rest = self._next_rest
            self._next_rest = min(LONGEST_REST, 2 * self._next_rest)
        elif self._rounds >= LONGEST_HELP:
            self.rest = 1
            self._next_rest = 1


class SiteRates:
    """The rates of the uplink and the downlink, for each site and stage. A new leader begins with the first guess."""

    def __init__(self) -> None:
        self._rates: dict[tuple[str, int], tuple[SiteRate, SiteRate]] = {}
        self.help: defaultdict[int, SiteHelp] = defaultdict(SiteHelp)
        """By stage."""
        self._used: set[tuple[str, int]] = set()

    def of(self, site: str, stage: int, first_guess: float) -> tuple[SiteRate, SiteRate]:
        """Return the uplink and the downlink."""
        self._used.add((site, stage))
        if (site, stage) not in self._rates:
            self._rates[site, stage] = (SiteRate(first_guess, first_guess), SiteRate(first_guess, first_guess))
        return self._rates[site, stage]

    def end_round(self) -> None:
        """Forget the sites that this round's averages have not had."""
        if self._used:
            self._rates = {key: rates for key, rates in self._rates.items() if key in self._used}
        self._used = set()
