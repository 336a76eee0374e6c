"""How fast labs train on average if those that have cards go on without the others."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations, pairwise

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.lab_jobs import notice_for
from orchestrator.planning.layouts.site_placement import sites_of
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.participant import PlannedParticipant, time_shares
from orchestrator.planning.majorities.switch_times import AGREEING_S
from orchestrator.planning.majority_cuts import MOST_LABS, MajorityCut, MajorityCuts, majority_cuts, share_lines
from orchestrator.planning.offers import DeclaredOffer, with_planned_microbatches
from orchestrator.planning.run_plan import TOLERANCE, RunPlan
from sharding.codecs.formats import codec_method

JOB_HOURS = 12
"""The labs' jobs are assumed to last this long."""


@dataclass(frozen=True)
class FirstCut:
    """The cut that trains while all labs have their cards."""

    labs: int
    step_s: float
    token_factor: float
    speed: float
    """How many times as soon it reaches a loss as the plan's best layout."""


@dataclass(frozen=True)
class Switching:
    """The labs with `layout.majority_cuts`."""

    speed: float
    """Their mean speed with independent queues, over that of `first_cut` or else of the plan's best layout."""
    aligned_speed: float
    """The same if they reserve the same hours, as far as their shares of time allow."""
    training_share: float
    """The share of the time in which the labs of some cut have their cards."""
    line_share: float
    """The share of the time in which they train at the speed of a line, and not of their cards."""
    cuts: int
    switch_s: float
    notice_s: int
    """The notice with which a lab that has to go can hand the training over."""
    shares: tuple[str, ...]
    """Sentences on what each lab may hold, and on the majorities that cannot train."""
    first_cut: FirstCut | None
    """None if it is about as fast as the plan's best layout, or if there is no cut."""
    needed_limit: float | None
    """See `MajorityCuts`."""


def can_switch(config: RunConfig, machines: Sequence[PlannedParticipant]) -> bool:
    """Whether a founding would accept `layout.majority_cuts` for these labs."""
    has_one_box_each = len(sites_of(machines)) == len(machines)
    method = codec_method(config.codec.name)
    # Only a codec that rounds each value by itself keeps nothing at a boundary, so that the boundaries can move.
    is_plain = (method.sends_all_values or method.has_code_types) and not config.codec.overrides
    is_exact = not (config.averaging.has_local_steps or config.model.is_pretrained)
    are_suitable = has_one_box_each and 3 <= len(machines) <= MOST_LABS
    return are_suitable and is_plain and is_exact and not config.serve.after_training


def has_cuts(plan: RunPlan) -> bool:
    """Whether the labs ask for cuts, and a founding would make them. It does so even if replicas are faster."""
    accepts_one_replica = 1 in (plan.config.layout.replicas, plan.best.layout.replicas)
    return plan.config.layout.majority_cuts and accepts_one_replica and can_switch(plan.chosen, plan.participants)


def planned_cuts(plan: RunPlan) -> MajorityCuts:
    """Return the cuts that a founding would make, for labs that `can_switch`."""
    offers = []
    for machine in plan.participants:
        ranks = machine.box or Box(1, math.inf)
        offers.append(DeclaredOffer(machine.name, machine.name, "", 0, machine.flops, machine=machine, ranks=ranks))
    uncut = replace(plan.chosen, layout=replace(plan.chosen.layout, stages=1, replicas=1, layers_per_stage=[]))
    return majority_cuts(with_planned_microbatches(uncut, offers), offers)


def hand_over_notice_s(cuts: MajorityCuts) -> int:
    """Return the notice that suffices in every cut."""
    return notice_for(max((cut.save_s for cut in cuts.cuts), default=0.0))


def switching(plan: RunPlan) -> Switching:
    """Return the figures of labs that `can_switch`."""
    cuts = planned_cuts(plan)
    notice_s = hand_over_notice_s(cuts)
    shares = dict(zip((machine.name for machine in plan.participants), time_shares(plan.participants), strict=True))
    best = plan.best
    best_s = (best.forecast.seconds + best.saving_s) * best.token_factor
    together_s = cuts.cuts[0].cost_s if cuts.cuts else best_s
    first_cut = None
    # Its labs keep room for the other cuts, which may slow it. Two stages on a box may make it faster.
    if abs(best_s / together_s - 1) > TOLERANCE:
        first = cuts.cuts[0]
        first_cut = FirstCut(len(first.labs), first.step_s, first.token_factor, best_s / together_s)
    in_use = [(cut, chance) for labs, chance in _presences(shares) if (cut := cuts.cut_for(labs))]
    return Switching(
        speed=(together_s if first_cut else best_s) * steps_per_s(cuts, shares, notice_s),
        aligned_speed=together_s * aligned_steps_per_s(cuts, shares),
        training_share=sum(chance for _, chance in in_use),
        line_share=sum(chance for cut, chance in in_use if cut.waits_for_lines),
        cuts=len(cuts.cuts),
        switch_s=cuts.switch_s,
        notice_s=notice_s,
        shares=tuple(share_lines(cuts)),
        first_cut=first_cut,
        needed_limit=cuts.needed_limit,
    )


def aligned_steps_per_s(cuts: MajorityCuts, shares: Mapping[str, float]) -> float:
    """Return the mean speed if a lab has its cards whenever one with a smaller share has them."""
    speed = 0.0
    for shorter, longer in pairwise([0.0, *sorted(set(shares.values()))]):
        if cut := cuts.cut_for([lab for lab, share in shares.items() if share >= longer]):
            speed += (longer - shorter) / cut.cost_s
    return speed


def steps_per_s(cuts: MajorityCuts, shares: Mapping[str, float], notice_s: float) -> float:
    """Return the mean speed of the labs that are present, less what each job's start and end cost."""
    job_s = 3600 * JOB_HOURS
    # A job has gone once it is signalled. A lab that always has its cards has no jobs.
    present = {lab: share if share == 1 else share * (1 - notice_s / job_s) for lab, share in shares.items()}
    speed = sum(chance / cut.cost_s for labs, chance in _presences(present) if (cut := cuts.cut_for(labs)))
    for lab in (lab for lab, share in shares.items() if share < 1):
        for others, chance in _presences({other: share for other, share in present.items() if other != lab}):
            without = cuts.cut_for(others)
            with_lab = cuts.cut_for({lab, *others})
            if with_lab is not without:
                speed -= shares[lab] / job_s * chance * (_lost(without, with_lab) + _lost(with_lab, without))
    return max(0.0, speed)


def _lost(before: MajorityCut | None, after: MajorityCut | None) -> float:
    """Return the steps that a change costs. None stands for a wait."""
    lost = 0.5 / before.token_factor if before else 0.0  # the step under way
    if after is not None:
        lost += ((before.save_s if before else 0.0) + AGREEING_S + after.fetch_s + after.start_s) / after.cost_s
    return lost


def _presences(shares: Mapping[str, float]) -> Iterator[tuple[tuple[str, ...], float]]:
    """Yield each set of labs, with the share of the time in which just these are present."""
    for size in range(len(shares) + 1):
        for labs in combinations(shares, size):
            yield labs, math.prod(share if lab in labs else 1 - share for lab, share in shares.items())
