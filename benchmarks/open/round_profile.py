"""Where the time of a round in virtual time goes, and what its links carry."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from orchestrator.testing.network import Site

LAB = "lab"
DIRECTIONS = ("up", "down")


@dataclass(frozen=True)
class LinkUse:
    """One direction of a site's link in one round."""

    nbytes: dict[str, float]
    """By the kind of the tensors."""
    busy: float
    """The share of the round that its bytes have taken."""

    def __str__(self) -> str:
        return f"{self.busy:.0%} busy: " + ", ".join(f"{kind} {n / 1e6:,.0f} MB" for kind, n in self.nbytes.items())


@dataclass(frozen=True)
class RoundProfile:
    """From one commit to the next."""

    tokens: int
    start_s: float
    """Until the first pass has ended: the outer step, the hash and the plan."""
    work_s: float
    """Until the first stage has computed the last microbatch's forward pass."""
    drain_s: float
    """Until the first replica hands out its part."""
    average_s: float
    """Until the commit."""
    links: dict[str, tuple[LinkUse, LinkUse]]
    """Site -> its uplink and its downlink."""
    cards: dict[int, dict[str, float]]
    """Stage -> member -> the share of the round in which it has computed passes."""

    @property
    def seconds(self) -> float:
        """The length of the round."""
        return self.start_s + self.work_s + self.drain_s + self.average_s

    def __str__(self) -> str:
        lines = [
            f"{self.tokens / self.seconds:,.0f} tokens/s; {self.seconds:.1f} s: start {self.start_s:.1f}, "
            f"work {self.work_s:.1f}, drain {self.drain_s:.1f}, average {self.average_s:.1f}",
            *(f"  the lab's {way}link is {use}" for way, use in zip(DIRECTIONS, self.links[LAB], strict=True)),
        ]
        for stage, cards in sorted(self.cards.items()):
            homes = [self.links[name] for name in cards if name in self.links]
            shares = {"cards": list(cards.values())}
            shares |= {f"{way}links": [uses[place].busy for uses in homes] for place, way in enumerate(DIRECTIONS)}
            ranges = ", ".join(f"{what} {min(busy):.0%} to {max(busy):.0%}" for what, busy in shares.items() if busy)
            lines.append(f"  stage {stage}: {len(cards) - len(homes)} of the lab, {len(homes)} homes; busy {ranges}")
        return "\n".join(lines)


class RoundRecorder:
    """Collects the profile of a round that begins now."""

    def __init__(self, now: float, sites: Iterable[Site]) -> None:
        self._began = now
        self._busy_before = {link: link.busy_s for site in sites for link in (site.up, site.down)}
        self.first_pass_at = math.inf
        self.last_entry_at = now
        self.first_export_at = math.inf
        self.carried: Counter[tuple[Site, Site, str]] = Counter()
        """(Sender's site, receiver's site, kind) -> bytes."""
        self.computed_s: defaultdict[tuple[int, str], float] = defaultdict(float)
        """(Stage, member) -> the seconds of its passes."""

    def profile(self, now: float, tokens: int, sites: Iterable[Site]) -> RoundProfile:
        """Return that of the round which ends now."""
        seconds = now - self._began
        links = {}
        for site in sites:
            up, down = (link.busy_s - self._busy_before.get(link, 0.0) for link in (site.up, site.down))
            links[site.name] = (LinkUse({}, up / seconds), LinkUse({}, down / seconds))
        for (source, target, kind), nbytes in self.carried.items():
            for use in (links[source.name][0], links[target.name][1]) if source is not target else ():
                use.nbytes[kind] = use.nbytes.get(kind, 0.0) + nbytes
        cards: dict[int, dict[str, float]] = {}
        for (stage, name), busy_s in self.computed_s.items():
            cards.setdefault(stage, {})[name] = busy_s / seconds
        drained_at = min(self.first_export_at, now)
        entered_at = min(self.last_entry_at, drained_at)
        started_at = min(self.first_pass_at, entered_at)
        parts = (started_at - self._began, entered_at - started_at, drained_at - entered_at, now - drained_at)
        return RoundProfile(tokens, *parts, links, cards)
