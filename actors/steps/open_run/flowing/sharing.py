"""How the leader lays a round's averages on the links: who adds which chunks, and where a sum enters a site."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low

from actors.steps.open_run.flowing.link_shares import (
    DOWN,
    OVERRATED,
    UP,
    Party,
    SiteHelp,
    SiteLoad,
    SiteRate,
    round_shares,
    whole_weights,
    with_shares,
)
from actors.steps.open_run.flowing.memory import FlowMemory, RunningAverage
from actors.steps.open_run.flowing.useful_uplink import LAB_UPLINK
from actors.steps.open_run.trust.roles import is_holder, site_of
from actors.steps.shared.founders import founders_among
from actors.steps.shared.step_state import StepContext

DOWNLINK_MARGIN = 1.1
"""A home may have measured the pace of its senders instead of its downlink. With this margin, its share can grow."""
SITE_MARGIN = 4.0
"""A founder whose site's link is not full sends in short bursts, and measures only about a quarter of it. With a larger
margin, a lab whose link is really that slow would miss the deadlines of its first average."""

Counts = Mapping[str, int]
"""Replica -> its microbatches, in the order of its stage's group."""


@dataclass(frozen=True)
class _Link:
    """The members of one stage behind one link."""

    members: Sequence[str]
    party: Party
    senders: Sequence[str] = ()
    """Those with a part that may add chunks."""
    holders: Sequence[str] = ()
    """Those without one that may."""
    rates: tuple[SiteRate, SiteRate] | None = None
    """Its uplink and its downlink, if they are learned and not measured."""


@dataclass(frozen=True)
class Sharing:
    """The shares of one stage."""

    weights: dict[str, int]
    """It is empty if links do not decide: they are all inside one site, or nobody may add."""
    loads: list[SiteLoad] = field(default_factory=list)
    planned_s: float = 0.0
    """The time that the averages of all stages should take."""


def sites_in(context: StepContext, memory: FlowMemory, counts: Counts) -> tuple[tuple[str, ...], ...]:
    """Return `StageParts.sites`. A member that has held up this round neither passes sums on nor waits for another.

    A card comes first, so that no part waits for a holder. Then comes the first holder, which takes no disputes.
    """
    by_site: dict[str, list[str]] = {}
    for peer in sorted(counts, key=lambda peer: (not counts[peer], not is_holder(context, peer))):
        if (site := site_of(context, peer)) and not memory.led.stalls[peer]:
            by_site.setdefault(site, []).append(peer)
    return tuple(tuple(members) for members in by_site.values() if 1 < len(members) < len(counts))


def sharing_of(context: StepContext, memory: FlowMemory, stages: Mapping[int, Counts], stage: int) -> Sharing:
    """Return the shares of one stage. The other stages say whether its holders could shorten the round."""
    links = {other: _links(context, memory, other, counts) for other, counts in stages.items()}
    crossing = {other: [link.party for link in found] for other, found in links.items() if len(found) > 1}
    if stage not in crossing:
        return Sharing({})
    planned = dict(zip(crossing, round_shares(list(crossing.values()), context.setup.part_host_s), strict=True))
    own = planned[stage]
    site_help = memory.site_rates.help[stage]
    if not site_help.alone_s:
        (alone,) = round_shares([[link.party for link in _without_sites(links[stage])]])
        site_help.alone_s = max(context.setup.part_host_s, alone.seconds) + context.setup.heartbeat_s
    adders = [link.senders or (link.holders if own.holders_add else ()) for link in links[stage]]
    if not any(share for share, peers in zip(own.shares, adders, strict=True) if peers):
        return Sharing({})
    weights = whole_weights(crossing[stage], own.shares, [len(peers) for peers in adders])
    totals = [weight * len(peers) for weight, peers in zip(weights, adders, strict=True)]
    ordered = with_shares(crossing[stage], [total / sum(totals) for total in totals])
    part_bytes = context.setup.part_bytes
    loads = [
        SiteLoad(
            frozenset(link.members),
            link.rates,
            (part_bytes * up, part_bytes * down),
            adds=bool(total),
            busiest=UP if up / link.party.up > down / link.party.down else DOWN,
        )
        for link, (up, down), total in zip(links[stage], ordered.traffic, totals, strict=True)
        if link.rates is not None
    ]
    planned_s = max(context.setup.part_host_s, ordered.seconds, *(other.seconds for other in planned.values()))
    return Sharing(
        {peer: weight for weight, peers in zip(weights, adders, strict=True) for peer in peers}, loads, planned_s
    )


def _links(context: StepContext, memory: FlowMemory, stage: int, counts: Counts) -> list[_Link]:
    speeds = context.speeds
    vector = context.setup.part_bytes or 1
    sites = sites_in(context, memory, counts)
    together = {peer for members in sites for peer in members}
    behind = [*sites, *((peer,) for peer in counts if peer not in together)]
    names = {site_of(context, peer) or peer for peer in counts}
    if len(names) == 1:
        return []
    senders = [peer for peer in counts if counts[peer]]
    uplinks = dict(zip(senders, speeds.uplinks(senders), strict=True))
    able = able_to_add(context, memory, counts)
    founders = founders_among(context, counts)
    open_stages = max(1, context.setup.stages - len(context.setup.layout.reserved))
    first_guess = LAB_UPLINK / open_stages / max(1, sum(members[0] in founders for members in behind))
    # A home that reports less stands by from the next round on. Until then it must not set the stage's time.
    # Where most senders have less, they work because the stage has nobody else, and their rates count.
    least_rate = min(memory.standings.least_rate, median_low(speeds.links(senders) or [0.0]))
    links = []
    for members in behind:
        first = members[0]
        parts = sum(bool(counts[peer]) for peer in members)
        cards = [peer for peer in members if counts[peer] and peer in able]
        holders = [peer for peer in members if not counts[peer] and peer in able and not cards]
        rates = None
        if site_of(context, first) or is_holder(context, first):
            rates = memory.site_rates.of(first if len(members) == 1 else site_of(context, first), stage, first_guess)
            up = rates[0].within(SITE_MARGIN * sum(speeds.uplinks(cards or holders or members)))
            down = rates[1].believed
        elif parts:
            least = 0.0 if first in founders else least_rate
            up = max(least, uplinks[first])
            down = max(least, DOWNLINK_MARGIN * speeds.downlinks([first])[0])
        else:
            up = down = math.inf
        party = Party(up / vector, down / vector, parts, len(holders), adds=bool(cards))
        links.append(_Link(members, party, cards, holders, rates))
    return _without_sites(links) if memory.site_rates.help[stage].rest else links


def _without_sites(links: list[_Link]) -> list[_Link]:
    """Return the links with only the homes as adders, if any of them may add."""
    if not any(link.senders for link in links if link.rates is None):
        return links
    return [
        link
        if link.rates is None
        else _Link(link.members, replace(link.party, holders=0, adds=False), rates=link.rates)
        for link in links
    ]


def able_to_add(context: StepContext, memory: FlowMemory, counts: Counts) -> set[str]:
    """Return those who may add chunks. A newcomer's uplink may be too thin for sums."""
    contributors = context.decision.contributors
    senders = {peer for peer in counts if counts[peer]}
    newcomers = {peer for peer in senders & contributors if not context.speeds.has_uplink(peer)}
    able = senders - newcomers if 2 * len(newcomers) <= len(senders) else set(senders)
    able.update(peer for peer in counts if is_holder(context, peer) and not memory.standings.probes(peer))
    return {peer for peer in able if not memory.led.stalls[peer] and peer not in memory.standings.adding_nothing}


def learn_site_rates(context: StepContext, running: RunningAverage, site_help: SiteHelp) -> None:
    """An average is about to be committed: note what the sites' links have carried, and in which time."""
    founders = [running.ready_at[peer] for peer in founders_among(context, running.ready_at)]
    senders = sorted(running.ready_at.get(peer, math.inf) for peer in running.senders)
    # No minority of homes can make a link seem slow by reporting late.
    seconds = max(min(founders, default=math.inf), senders[len(senders) // 2]) - running.began_at
    if running.attempt.chunks or not running.loads or not 0 < seconds < math.inf:
        return
    sites_added = any(load.adds for load in running.loads)
    was_late = seconds > OVERRATED * running.planned_s + context.setup.heartbeat_s
    homes = sorted(running.senders & context.decision.contributors)
    held_back = {  # what a home sends takes the site's downlink
        DOWN: _slower_than_planned(context, running, homes, context.speeds.uplinks(homes)),
        UP: _slower_than_planned(context, running, homes, context.speeds.downlinks(homes)),
    }
    too_slow = [direction for direction, count in held_back.items() if 2 * count > len(homes)]
    # All wait for the part of a single slow home, so such a round says nothing about the sites.
    has_straggler = was_late and sites_added and any(held_back.values()) and not too_slow
    if not has_straggler:
        site_help.averaged(seconds, sites_added=sites_added)
        for load in running.loads:
            load.averaged(seconds, was_late=was_late, too_slow=too_slow)
    running.loads = []


def _slower_than_planned(
    context: StepContext, running: RunningAverage, homes: Sequence[str], rates: Sequence[float]
) -> int:
    """Return how many homes need clearly more than the planned time at the rates that they have reported."""
    total = sum(running.weights.values()) or 1
    vectors = (1 + (len(running.senders) - 2) * running.weights.get(peer, 0) / total for peer in homes)
    times = (count * context.setup.part_bytes / rate for count, rate in zip(vectors, rates, strict=True))
    return sum(seconds > OVERRATED * running.planned_s for seconds in times)
