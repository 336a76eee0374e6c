"""The tokens/s that a contributor is believed to have.

Work follows these speeds, so the replicas of a stage are about equally busy, and a faster one returns its microbatches
sooner. One that claims too much gets a longer queue, so its trips take longer than those of its peers. Distance has
the same effect. So a limit is also an experiment: if the delay stays with less work, the limit is lifted, and while
the trips are the shorter ones, it rises.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median_low

from actors.steps.open_run.trust.judge import enter_fault
from actors.steps.open_run.trust.roles import is_holder
from actors.steps.open_run.trust.state import MAX_LEAD, SpeedEvidence, SpeedLimit, Trip, state_of
from actors.steps.shared.carried_speeds import QUEUEING
from actors.steps.shared.faults import Fault
from actors.steps.shared.step_state import StepContext

FAR = 32.0
"""A claim is far from a figure if they differ by this factor."""
FEWEST_PEERS = 3
"""Among this many, one member cannot move the median."""
DRIFT = 1.05
"""Members tell larger changes within a flowing round, so a higher speed at its end is one that no trip has tested."""

# A review needs this many trips, and judges a member if this many have passed it, and as many have not.
REVIEWED_TRIPS = 32
FEWEST_TRIPS = 6
TICK_S = 1e-6
# The standard errors that refute a claim, those that support one, and those that add no suspicion.
STANDARD_ERRORS = 3.0
QUICKER = 2.0
CHANCE = 1.0
SIMILAR = 1.25
"""Speeds and amounts of work within this factor count as alike."""

# A speed above the first multiple of the usual one is tested. Above the second, it has to show within some reviews.
NOTABLE_LEAD = 1.1
CLEAR_LEAD = 1.5
IDLE_REVIEWS = 2
# A member loses its lead if its trips are longer than the others by the first share. At the second, it is busy all the
# time, so what it delivers is all that it can do.
OVERLOADED = 0.05
SWAMPED = 0.5
LASTING = 0.6
"""If this share of a delay stays under a limit, its cause is not the member's queue."""
# A limit holds for this many reviews, and twice as long each time, since a new try can slow rounds down.
FIRST_REVIEWS = 8
MOST_DOUBLINGS = 5


# Claims


def learn_speeds(context: StepContext, claims: Mapping[str, float]) -> dict[str, float]:
    """Let plans count on the tokens/s that members report, as far as they are believed. Return those; 0 if unknown."""
    contributors = context.decision.contributors
    believed = {peer: claim for peer, claim in claims.items() if peer not in contributors}
    context.speeds.learn(believed)
    if len(believed) == len(claims):
        return believed
    for peer, usual in _usual_speeds(context, claims).items():
        if peer in claims:
            evidence = state_of(context).claims.speeds.setdefault(peer, SpeedEvidence())
            evidence.claim = claims[peer]
            believed[peer] = _bounded(context, peer, evidence, usual)
            evidence.highest = max(evidence.highest, believed[peer])
    context.speeds.learn(believed)
    return believed


def note_told_speed(context: StepContext, peer: str, tokens_per_s: float) -> None:
    """A member tells another speed within a round."""
    if peer in context.decision.contributors:
        state_of(context).claims.speeds.setdefault(peer, SpeedEvidence()).told = tokens_per_s


def recorded_speeds(context: StepContext, claims: Mapping[str, float]) -> dict[str, float]:
    """Return the tokens/s for a commit's record, from those that the members report at the end of its round."""
    tested = dict(claims)
    for peer in context.decision.contributors.intersection(claims):
        evidence = state_of(context).claims.speeds.setdefault(peer, SpeedEvidence())
        if evidence.told and state_of(context).rounds_flow:
            tested[peer] = min(claims[peer], DRIFT * max(evidence.told, context.speeds.of(peer)))
        evidence.claim = max(evidence.claim, claims[peer])
    _review_trips(context)
    return learn_speeds(context, tested)


def _bounded(context: StepContext, peer: str, evidence: SpeedEvidence, usual: float) -> float:
    claim = evidence.claim
    speed = claim
    if evidence.newest_trip_s:
        shown = context.setup.tokens_per_microbatch / evidence.newest_trip_s
        if not claim:
            speed = min(context.speeds.of(peer), usual)
        elif FAR * claim < shown:
            speed = shown
    if evidence.limit is not None:
        speed = min(speed, evidence.limit.tokens_per_s)
    return min(speed, evidence.lead * usual) if usual else speed


def _usual_speeds(context: StepContext, claims: Mapping[str, float]) -> dict[str, float]:
    """Return contributor -> a speed of its stage that no single contributor sets; 0 while no founder is measured."""
    contributors = context.decision.contributors
    stages: defaultdict[int, list[float]] = defaultdict(list)
    cards: defaultdict[int, list[float]] = defaultdict(list)
    for member in context.view.members:
        peer = member.peer_id
        speed = claims.get(peer) or (context.speeds.of(peer) if context.speeds.measured(peer) else 0.0)
        if speed and not is_holder(context, peer):
            stages[member.stage].append(speed)
            if peer not in contributors:
                cards[member.stage].append(speed)
    all_cards = [speed for speeds in cards.values() for speed in speeds]
    usual = [
        median_low(stages[stage] if len(stages[stage]) >= FEWEST_PEERS else cards[stage] or all_cards or [0.0])
        for stage in range(context.setup.stages)
    ]
    return {member.peer_id: usual[member.stage] for member in context.view.members if member.peer_id in contributors}


# Measurements


def note_trip(context: StepContext, replicas: tuple[str, ...], released_at: float) -> None:
    """A training microbatch has returned on this route."""
    if not context.decision.contributors:
        return
    trip = Trip(replicas, released_at, context.now)
    state_of(context).claims.trips.append(trip)
    for peer in replicas:
        if evidence := state_of(context).claims.speeds.get(peer):
            evidence.newest_trip_s = trip.seconds


@dataclass(frozen=True)
class _Sample:
    """How the trips of one contributor compare with all others."""

    delay_s: float
    """By how much they are longer on average."""
    error_s: float
    others_s: float
    count: int
    delivered: float
    """Its tokens/s while any of them was under way."""

    @property
    def is_quicker(self) -> bool:
        return self.delay_s < -QUICKER * self.error_s


def _review_trips(context: StepContext) -> None:
    """Compare the speeds that plans have counted on with the trips since the last review."""
    memory = state_of(context).claims
    if len(memory.trips) < REVIEWED_TRIPS:
        return
    samples = _samples(list(memory.trips), context.setup.tokens_per_microbatch)
    usual_counts = _usual_counts(list(memory.trips))
    memory.trips.clear()
    usual_speeds = _usual_speeds(context, {})
    suspects = {}
    for peer, usual in usual_speeds.items():
        evidence = memory.speeds.setdefault(peer, SpeedEvidence())
        sample = samples.get(peer)
        if evidence.limit is not None:
            _review_limit(context, peer, evidence.limit, sample)
        elif sample is not None and usual:
            _review_lead(evidence, sample, usual, sample.count / usual_counts[peer])
            _review_far_claim(context, peer, sample, usual)
            unexplained_s = _unexplained_s(context, peer, sample, usual)
            if _is_overloaded(evidence, unexplained_s / sample.error_s, usual):
                suspects[peer] = unexplained_s
        evidence.highest = 0.0
    # Only the clearest case is taken, since the other replicas of its routes may seem slow, too.
    if worst := max(suspects, key=lambda peer: suspects[peer] / samples[peer].error_s, default=""):
        _set_limit(context, worst, samples[worst], usual_speeds[worst])


def _samples(trips: Sequence[Trip], tokens: int) -> dict[str, _Sample]:
    passed: defaultdict[str, list[Trip]] = defaultdict(list)
    for trip in trips:
        for peer in trip.replicas:
            passed[peer].append(trip)
    mean_s = fmean(trip.seconds for trip in trips)
    squares = sum((trip.seconds - mean_s) ** 2 for trip in trips)
    samples = {}
    for peer, own in passed.items():
        others = len(trips) - len(own)
        if min(len(own), others) < FEWEST_TRIPS:
            continue
        own_s = fmean(trip.seconds for trip in own)
        others_s = (len(trips) * mean_s - len(own) * own_s) / others
        within = max(0.0, squares - len(own) * (own_s - mean_s) ** 2 - others * (others_s - mean_s) ** 2)
        error_s = max(TICK_S, math.sqrt(within / (len(own) * others)))
        delivered = len(own) * tokens / max(TICK_S, _busy_s(own))
        samples[peer] = _Sample(own_s - others_s, error_s, others_s, len(own), delivered)
    return samples


def _busy_s(trips: Sequence[Trip]) -> float:
    """Return the time in which any of these was under way."""
    seconds = 0.0
    until = -math.inf
    for trip in sorted(trips, key=lambda trip: trip.began_at):
        seconds += max(0.0, trip.ended_at - max(until, trip.began_at))
        until = max(until, trip.ended_at)
    return seconds


def _usual_counts(trips: Sequence[Trip]) -> dict[str, int]:
    """Return member -> the median number of trips in its stage."""
    usual: dict[str, int] = {}
    for replicas in zip(*(trip.replicas for trip in trips), strict=True):
        counts = Counter(replicas)
        usual |= dict.fromkeys(counts, median_low(counts.values()))
    return usual


# Leads


def _review_lead(evidence: SpeedEvidence, sample: _Sample, usual: float, relative_work: float) -> None:
    """Shorter trips earn a greater lead. One that shows in nothing is taken away, which costs its member no work."""
    is_idle = evidence.highest > CLEAR_LEAD * usual and relative_work < SIMILAR and not sample.is_quicker
    evidence.idle_leads = evidence.idle_leads + 1 if is_idle else 0
    if evidence.idle_leads >= IDLE_REVIEWS:
        evidence.lead = 1.0
    elif sample.is_quicker and evidence.claim > evidence.lead * usual:
        evidence.lead *= MAX_LEAD
    elif not sample.is_quicker and evidence.claim > FAR * usual:
        evidence.lead = max(1.0, evidence.lead / MAX_LEAD)


def _review_far_claim(context: StepContext, peer: str, sample: _Sample, usual: float) -> None:
    """A machine that is far faster than all others would save each of its trips the time of a usual pass."""
    evidence = state_of(context).claims.speeds[peer]
    delays = evidence.far_delays
    if evidence.claim <= FAR * usual or not _is_above_founders(context, evidence.claim / FAR):
        delays.clear()
        return
    delays.append((sample.delay_s, sample.error_s))
    error_s = math.hypot(*(error_s for _, error_s in delays)) / len(delays)
    most_saved_s = STANDARD_ERRORS * error_s - fmean(delay_s for delay_s, _ in delays)
    if most_saved_s < context.setup.tokens_per_microbatch / usual:
        _refuse(context, peer, evidence.claim / usual)


def _is_above_founders(context: StepContext, tokens_per_s: float) -> bool:
    founders = filter(context.speeds.measured, context.view.peers - context.decision.contributors)
    return all(context.speeds.of(peer) < tokens_per_s for peer in founders)


def _refuse(context: StepContext, peer: str, times: float) -> None:
    enter_fault(context, peer, Fault.FALSE_CLAIM, f"it reports {times:,.0f} times the speed that it has shown")


# Limits


def _unexplained_s(context: StepContext, peer: str, sample: _Sample, usual: float) -> float:
    """Return the delay that neither a member's distance nor its admitted slowness explains; 0 if that is small."""
    evidence = state_of(context).claims.speeds[peer]
    if evidence.highest <= SIMILAR * sample.delivered:
        return 0.0
    admitted_s = QUEUEING * context.setup.tokens_per_microbatch * max(0.0, 1 / context.speeds.of(peer) - 1 / usual)
    seconds = sample.delay_s - admitted_s - evidence.latency_s
    share = OVERLOADED if evidence.highest > NOTABLE_LEAD * usual else SWAMPED
    return seconds if seconds > share * sample.others_s else 0.0


def _is_overloaded(evidence: SpeedEvidence, errors: float, usual: float) -> bool:
    """Add a delay of so many standard errors. One bad round may have any cause, so it only refutes a new claim."""
    if evidence.highest > NOTABLE_LEAD * max(usual, evidence.tested) and errors > STANDARD_ERRORS:
        return True
    evidence.suspicion = max(0.0, evidence.suspicion + min(errors, STANDARD_ERRORS) - CHANCE)
    if not evidence.suspicion:
        evidence.tested = evidence.highest
    return evidence.suspicion > STANDARD_ERRORS


def _set_limit(context: StepContext, peer: str, sample: _Sample, usual: float) -> None:
    evidence = state_of(context).claims.speeds[peer]
    least = usual
    if sample.delay_s > SWAMPED * sample.others_s:
        has_jumped = context.speeds.of(peer) > NOTABLE_LEAD * evidence.tested
        least = min(usual, evidence.tested) if has_jumped else 0.0
    reviews = FIRST_REVIEWS * 2 ** min(evidence.limits, MOST_DOUBLINGS)
    evidence.limit = SpeedLimit(max(least, sample.delivered), sample.delay_s, reviews)
    evidence.suspicion = 0.0


def _review_limit(context: StepContext, peer: str, limit: SpeedLimit, sample: _Sample | None) -> None:
    evidence = state_of(context).claims.speeds[peer]
    if sample is not None:
        limit.delays_since.append(sample.delay_s)
        if sample.is_quicker:
            limit.tokens_per_s *= SIMILAR
    is_lasting = bool(limit.delays_since) and fmean(limit.delays_since) > LASTING * limit.delay_s
    has_caught_up = sample is not None and sample.is_quicker and 0 < evidence.claim <= limit.tokens_per_s
    if is_lasting or has_caught_up:
        evidence.latency_s = limit.delay_s
        evidence.limit = None
        return
    if limit.delays_since and evidence.claim > FAR * limit.tokens_per_s:
        _refuse(context, peer, evidence.claim / limit.tokens_per_s)
    limit.reviews_left -= 1
    if not limit.reviews_left:
        evidence.limit = None
        evidence.limits += 1
