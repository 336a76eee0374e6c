"""The figures of the members' reports that a record gets.

Replicas of a stage do the same for each microbatch. So a contributor's figure is believed within one member's share of
what its counted work suggests, and is otherwise replaced by that estimate.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, median_low

from actors.steps.averaging.ownership import sent_vectors
from actors.steps.consensus.commit_record import WAITS, WORK, StepProfile, Traffic
from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.open_run.trust.judge import enter_fault
from actors.steps.open_run.trust.speeds import FAR, FEWEST_PEERS, recorded_speeds
from actors.steps.rounds.record_bounds import MAX_COUNT
from actors.steps.shared.faults import Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.step_state import StepContext
from sharding.plan.named_sums import NamedSums, WeightedSum

OTHER_STAGE = 4.0
"""Where only founders of other stages are witnesses, a figure may differ from theirs by this factor."""
IMPOSSIBLE = 64.0
"""Bytes beyond this many times the estimate are a fault. An honest report may span a few rounds that it has missed."""
LONGER = 2.0
"""A contributor's profile may cover this many times the time of a founder's."""
LESS_USED = 2.5
"""Cards reach between about a fifth and a half of their peak."""
TIMES = (*WORK, *WAITS, "uplink", "downlink", "sending", "receiving")

Figure = Callable[[ReadyToCommit], float]


def with_possible_rates(context: StepContext, peer: str, report: ReadyToCommit) -> ReadyToCommit:
    """Return a report as it arrives, with the earlier rates of its link in place of far too low ones.

    A member with work has sent its part and received the average within the round. Too high a rate is tested by the
    next average, since it brings more chunks than the member can send by the deadline.
    """
    round_s = context.now - context.times.decided_at
    if peer not in context.decision.contributors or not report.all_counted or round_s <= 0:
        return report
    least = context.setup.part_bytes / round_s / FAR
    profile = report.profile
    if 0 < profile.up_bytes_per_s < least:
        profile = replace(profile, up_bytes_per_s=context.speeds.uplinks([peer])[0])
    if 0 < profile.down_bytes_per_s < least:
        earlier = context.speeds.downlinks([peer])[0] if context.speeds.has_downlink(peer) else 0.0
        profile = replace(profile, down_bytes_per_s=earlier)
    if profile is report.profile:
        return report
    enter_fault(context, peer, Fault.FALSE_CLAIM, "it reports a far slower link than it has shown")
    return replace(report, profile=profile)


def bounded_reports(
    context: StepContext, order: StartAveraging, reports: Mapping[str, ReadyToCommit]
) -> dict[str, ReadyToCommit]:
    """Return the reports for a commit. They agree with each other and with the order."""
    bounded = dict(reports)
    if context.decision.contributors.isdisjoint(reports):
        return bounded
    speeds = recorded_speeds(context, {peer: report.tokens_per_s for peer, report in reports.items()})
    founders = [peer for peer in reports if peer not in context.decision.contributors]
    work = {peer: float(len(report.all_counted)) for peer, report in reports.items()}
    vectors = {peer: load for stage in order.groups for peer, load in _vectors(order, stage, work).items()}
    for stage, group in order.groups.items():
        if context.decision.contributors.isdisjoint(group):
            continue
        replicas = _Replicas(context, reports, group, founders)
        traffic = replicas.traffic(stage, work, vectors)
        profiles = replicas.profiles(work, speeds)
        logit = replicas.highest_logit()
        named_sums = replicas.named_sums(work)
        for peer in replicas.contributors:
            bounded[peer] = replace(
                reports[peer],
                tokens_per_s=speeds[peer],
                traffic=traffic[peer],
                profile=profiles[peer],
                attention_logit=min(_logit(reports[peer]), logit),
                named_sums=named_sums[peer],
            )
    return bounded


def _vectors(order: StartAveraging, stage: int, work: Mapping[str, float]) -> dict[str, float]:
    """Return about how many whole vectors each replica sends: its part, and its chunks' sums to all others."""
    group = order.groups[stage]
    weights = order.weights_of(stage) or (1,) * len(group)
    total = sum(weights) or 1
    return {
        peer: sent_vectors(weight / total, len(group), has_part=order.flow is None or work[peer] > 0)
        for peer, weight in zip(group, weights, strict=False)
    }


@dataclass(frozen=True)
class _Replicas:
    """The reports of one stage."""

    context: StepContext
    reports: Mapping[str, ReadyToCommit]
    group: Sequence[str]
    founders: Sequence[str]
    """Those of all stages."""

    @property
    def contributors(self) -> list[str]:
        return [peer for peer in self.group if peer in self.context.decision.contributors]

    def _rates(self, peers: Sequence[str], figure: Figure, loads: Mapping[str, float]) -> list[float]:
        return [max(0.0, figure(self.reports[peer])) / loads[peer] for peer in peers if loads.get(peer)]

    def _usual_rate(self, figure: Figure, loads: Mapping[str, float], guess: float = 0.0) -> float:
        """Return a figure for a unit of load that no single contributor sets."""
        rates = self._rates(self.group, figure, loads)
        if len(rates) >= FEWEST_PEERS:
            return median_low(rates)
        if own := self._rates([peer for peer in self.group if peer in self.founders], figure, loads):
            return max(own)
        guess = guess or max(self._rates(self.founders, figure, loads), default=0.0)
        if not guess:
            return min(filter(None, rates), default=0.0)
        near = (rate for rate in rates if guess / OTHER_STAGE <= rate <= guess * OTHER_STAGE)
        return min(near, key=lambda rate: abs(rate - guess), default=guess if any(rates) else 0.0)

    def _believed(
        self, figure: Figure, loads: Mapping[str, float], name: str = "", guess: float = 0.0
    ) -> dict[str, float]:
        """Return each contributor's figure, which grows with its load.

        Args:
            figure: reads it from a report.
            loads: member -> its load.
            name: if it is given, a huge figure is a fault.
            guess: the figure of a unit of load, for a stage with too few witnesses.
        """
        rate = self._usual_rate(figure, loads, guess)
        share = rate * fmean([loads[peer] for peer in self.group if loads.get(peer)] or [0.0])
        believed = {}
        for peer in self.contributors:
            claim = figure(self.reports[peer])
            estimate = rate * loads.get(peer, 0.0)
            is_near = claim >= 0 and abs(claim - estimate) <= share
            believed[peer] = claim if is_near else estimate
            if name and 0 < IMPOSSIBLE * max(estimate, share) < claim:
                enter_fault(self.context, peer, Fault.FALSE_CLAIM, f"it reports far more {name} than its work takes")
        return believed

    def traffic(self, stage: int, work: Mapping[str, float], vectors: Mapping[str, float]) -> dict[str, Traffic]:
        """A replica sends over the two boundaries of its stage."""
        context = self.context
        before = self._boundary(stage - 1, work)
        after = self._boundary(stage, work)
        averaging = self._believed(lambda report: report.traffic.averaging, vectors, "bytes", context.setup.part_bytes)
        # These depend on its duties, such as giving states to newcomers. Any founder has those, and the leader more.
        followers = [peer for peer in self.founders if peer != context.me.peer_id] or self.founders
        most_control = max((self.reports[peer].traffic.control for peer in followers), default=0)
        usual_control = min(most_control, median_low(self.reports[peer].traffic.control for peer in self.group))
        found = {}
        for peer in self.contributors:
            claimed = self.reports[peer].traffic
            sent = {stage - 1: round(before[peer]), stage: round(after[peer])}
            boundary = {number: nbytes for number, nbytes in sent.items() if nbytes}
            control = claimed.control if claimed.control <= most_control else usual_control
            found[peer] = Traffic(boundary, round(averaging[peer]), control)
        return found

    def _boundary(self, number: int, work: Mapping[str, float]) -> dict[str, float]:
        if not 0 <= number < self.context.last_stage:
            return dict.fromkeys(self.contributors, 0.0)
        elsewhere = self._rates(self.founders, lambda report: max(report.traffic.boundary.values(), default=0), work)
        guess = max(elsewhere, default=0.0)
        return self._believed(lambda report: report.traffic.boundary.get(number, 0), work, "bytes", guess)

    def profiles(self, work: Mapping[str, float], speeds: Mapping[str, float]) -> dict[str, StepProfile]:
        """FLOPs follow from the work, a card's peak from its speed, and times from the length of the round."""
        flops = self._believed(lambda report: report.profile.flops, work)
        peak_flops = self._of_machine(lambda report: report.profile.peak_flops, work)
        working = {peer: speed for peer, speed in speeds.items() if work[peer]}
        peak_of_speed = self._usual_rate(lambda report: report.profile.peak_flops, working)
        for peer in peak_flops:
            estimate = peak_of_speed * working.get(peer, 0.0)
            if 0 < LESS_USED * estimate < peak_flops[peer]:
                peak_flops[peer] = estimate
        peak_memory = self._of_machine(lambda report: report.profile.peak_memory, work)
        found = {}
        for peer in self.contributors:
            profile = self._within_round(self.reports[peer].profile)
            found[peer] = replace(
                profile, flops=flops[peer], peak_flops=peak_flops[peer], peak_memory=round(peak_memory[peer])
            )
        return found

    def _of_machine(self, figure: Figure, work: Mapping[str, float]) -> dict[str, float]:
        """Return each contributor's figure, which depends on its hardware. 0 stands for an unknown one."""
        usual = self._usual_rate(figure, {peer: float(count > 0) for peer, count in work.items()})
        believed = {}
        for peer in self.contributors:
            claim = figure(self.reports[peer])
            is_near = claim == 0 or usual / FAR <= claim <= usual * FAR
            believed[peer] = claim if is_near else usual
        return believed

    def _within_round(self, profile: StepProfile) -> StepProfile:
        """All members report at about the same times, so their profiles cover about the same seconds."""
        context = self.context
        covered = [seconds for peer in self.founders if (seconds := self.reports[peer].profile.seconds) > 0]
        round_s = context.now - context.times.decided_at
        longest_s = LONGER * max([round_s, *covered])
        seconds = profile.seconds
        if seconds and not min([round_s, *covered]) / FAR <= seconds <= longest_s:
            seconds = median_low(covered or [round_s])
        times = {name: _time(getattr(profile, name), longest_s) for name in TIMES}
        arriving = {name: _time(arriving_s, longest_s) for name, arriving_s in profile.arriving.items()}
        timeline = profile.timeline
        if timeline is not None and timeline.slice_s * (len(timeline.devices) - 1) > longest_s:
            timeline = None
        profile = replace(profile, seconds=seconds, arriving=arriving, timeline=timeline)
        return replace(profile, **times)  # type: ignore[arg-type]

    def named_sums(self, work: Mapping[str, float]) -> dict[str, NamedSums]:
        """Return each contributor's sums with the medians of its stage's metrics. Too few replicas give none."""
        sums = [self.reports[peer].named_sums for peer in self.group if work[peer]]
        losses = _medians([one.losses for one in sums])
        values = _medians([one.values for one in sums])
        return {
            peer: NamedSums(
                {name: WeightedSum(mean * work[peer], work[peer]) for name, mean in losses.items()},
                {name: WeightedSum(mean * work[peer], work[peer]) for name, mean in values.items()},
                self.reports[peer].named_sums.loads,
            )
            for peer in self.contributors
        }

    def highest_logit(self) -> float:
        """Return up to where the contributors' attention logits count: their median, which no minority moves far."""
        logits = [logit for peer in self.contributors if (logit := _logit(self.reports[peer]))]
        if len(logits) != 1:
            return median_low(logits or [0.0])
        of_founders = max((_logit(self.reports[peer]) for peer in self.founders), default=0.0)
        return logits[0] if logits[0] <= OTHER_STAGE * of_founders else 0.0


def _medians(replicas: Sequence[Mapping[str, WeightedSum]]) -> dict[str, float]:
    """Return the median of each metric that most of these replicas have."""
    means = defaultdict(list)
    for name, mean in ((name, one.mean) for sums in replicas for name, one in sums.items()):
        if math.isfinite(mean):
            means[name].append(mean)
    enough = max(FEWEST_PEERS, len(replicas) // 2 + 1)
    return {name: median_low(found) for name, found in means.items() if len(found) >= enough}


def _logit(report: ReadyToCommit) -> float:
    return report.attention_logit if 0 < report.attention_logit <= MAX_COUNT else 0.0


def _time(seconds: float, longest_s: float) -> float:
    """An impossible time counts as none, so that it does not make its member the run's bottleneck."""
    return seconds if 0 <= seconds <= longest_s else 0.0


# The training losses of an open run without flowing rounds.
#
# A loss reaches the leader through all stages and the origin, and any of them could change it. So the replicas of the
# last stage also report the sums of their own.


MAX_DEVIATION = 0.25
"""Where contributors may serve the last stage, their mean loss is believed within this share of the founders'."""


def tells_own_losses(context: StepContext) -> bool:
    """Whether the leader of an exact round takes losses from the last stage instead of the origins."""
    return bool(context.decision.contributors)


def loss_sums(context: StepContext, order: StartAveraging, counted: Mapping[int, float]) -> tuple[float, ...]:
    """Return `ReadyToCommit.loss_sums`. `counted`: microbatch -> its loss, of this replica."""
    is_needed = tells_own_losses(context) and order.flow is None and context.me.stage == context.last_stage
    if not (is_needed and counted):
        return ()
    sums = [0.0] * order.length
    for index, loss in counted.items():
        sums[min(index // context.setup.num_microbatches, order.length - 1)] += loss
    return tuple(sums)


def bounded_losses(
    context: StepContext, order: StartAveraging, reports: Mapping[str, ReadyToCommit], told: Sequence[float]
) -> Sequence[float]:
    """Return the losses for a record. `told`: the origins' loss of each local step, or else of each microbatch."""
    size = context.setup.num_microbatches
    group = [peer for peer in order.groups[context.last_stage] if reports[peer].all_counted]
    founders = founders_among(context, group)
    if not (told and founders) or any(len(reports[peer].loss_sums) != order.length for peer in founders):
        return told
    counts = {peer: len(reports[peer].all_counted) for peer in group}
    usual = sum(sum(reports[peer].loss_sums) for peer in founders) / sum(counts[peer] for peer in founders)
    totals = [0.0] * order.length
    for peer in group:
        sums: Sequence[float] = reports[peer].loss_sums
        is_near = len(sums) == order.length and abs(sum(sums) / counts[peer] - usual) <= MAX_DEVIATION * usual
        if peer not in founders and not (is_near and min(sums) >= 0):
            by_step = Counter(index // size for index in reports[peer].all_counted)
            sums = [usual * by_step[place] for place in range(order.length)]
        totals = [total + own for total, own in zip(totals, sums, strict=True)]
    # Where both agree, the sum keeps the order that it has in any other run.
    if not order.has_local_steps:
        return told if math.isclose(sum(told), totals[0]) else [totals[0] / size]
    return [
        loss if math.isclose(loss, total / size) else total / size for loss, total in zip(told, totals, strict=False)
    ]
