"""How much of its link a site is believed to have for one stage's average. Pure.

No founder can measure a link that it shares: it sees all of it while the others are silent, and its traffic inside the
site is faster still. So the leader goes by what averages have moved, and tries a little more in the next round.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass

from actors.steps.open_run.flowing.link_shares import OVERRATED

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
