"""How fast labs train on average if those that have cards go on without the others."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from actors.interface.config import MeshSettings
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.lab_jobs import notice_for
from orchestrator.planning.limits import Bound
from orchestrator.planning.machines.box import Box
from orchestrator.planning.machines.participant import PlannedParticipant, time_shares
from orchestrator.planning.majorities.switch_times import AGREEING_S
from orchestrator.planning.majority_cuts import MajorityCut, MajorityCuts, majority_cuts, share_lines, unmet_need
from orchestrator.planning.offers import DeclaredOffer, with_planned_microbatches
from orchestrator.planning.presences import Presences, drawn_presences
from orchestrator.planning.run_plan import RunPlan


@dataclass(frozen=True)
class UsedCut:
    """One of the labs' cuts."""

    labs: tuple[str, ...]
    stages: int
    step_s: float
    token_factor: float
    speed: float
    """How many times as soon it reaches a loss as the plan's best layout."""
    time_share: float
    """The share of the time in which it is the fastest cut whose labs have their cards."""
    bound: Bound | None


@dataclass(frozen=True)
class Switching:
    """The labs with `layout.majority_cuts`."""

    speed: float
    """Their mean speed with independent queues, over that of the first cut."""
    aligned_speed: float
    """The same if they reserve the same hours, as far as their shares of time allow."""
    cuts: tuple[UsedCut, ...]
    """The first one trains while all labs have their cards."""
    switch_s: float
    start_s: float
    """The longest time in which the labs of a cut start, and load their stages."""
    notice_s: int
    """The notice with which a lab that has to go can hand the training over."""
    main_bytes: dict[str, float]
    """The most main memory that a node of each lab needs in any cut. Labs without GPUs are left out."""
    shares: tuple[str, ...]
    """Sentences on what each lab may hold, and on the majorities that cannot train."""
    needed_limit: float | None
    """See `MajorityCuts`."""

    @property
    def training_share(self) -> float:
        """The share of the time in which the labs of some cut have their cards."""
        return sum(cut.time_share for cut in self.cuts)


def _labs(machines: Sequence[PlannedParticipant]) -> list[str]:
    """Return the name of each machine's lab."""
    return [machine.site.name if machine.site else machine.name for machine in machines]


def can_switch(config: RunConfig, machines: Sequence[PlannedParticipant]) -> bool:
    """Whether a founding would accept `layout.majority_cuts` for these labs, if they ask for no replicas."""
    return not unmet_need(replace(config, layout=replace(config.layout, replicas=1)), set(_labs(machines)))


def lack_for_cuts(plan: RunPlan) -> str:
    """Return why a founding would make no cuts; empty if it would. It does so even if replicas are faster."""
    replicas = min(plan.config.layout.replicas, plan.best.layout.replicas)
    config = replace(plan.chosen, layout=replace(plan.chosen.layout, replicas=replicas))
    return unmet_need(config, set(_labs(plan.participants)))


def has_cuts(plan: RunPlan) -> bool:
    """Whether the labs ask for cuts, and a founding would make them."""
    return plan.config.layout.majority_cuts and not lack_for_cuts(plan)


def planned_cuts(plan: RunPlan) -> MajorityCuts:
    """Return the cuts that a founding would make, for labs that `can_switch`."""
    offers = []
    for machine, lab in zip(plan.participants, _labs(plan.participants), strict=True):
        ranks = machine.box or Box(1, math.inf)
        offers.append(DeclaredOffer(machine.name, lab, "", 0, machine.flops, machine=machine, ranks=ranks))
    uncut = replace(plan.chosen, layout=replace(plan.chosen.layout, stages=1, replicas=1, layers_per_stage=[]))
    return majority_cuts(with_planned_microbatches(uncut, offers), offers)


def hand_over_notice_s(cuts: MajorityCuts) -> int:
    """Return the notice that suffices in every cut."""
    return notice_for(max((cut.save_s for cut in cuts.cuts), default=0.0))


def switching(plan: RunPlan) -> Switching:
    """Return the figures of labs that `can_switch`."""
    cuts = planned_cuts(plan)
    notice_s = hand_over_notice_s(cuts)
    shares = dict(zip(_labs(plan.participants), time_shares(plan.participants), strict=True))
    best = plan.best
    best_s = (best.forecast.seconds + best.saving_s) * best.token_factor
    together_s = cuts.cuts[0].cost_s if cuts.cuts else best_s
    presences = presences_with_cuts(cuts, shares, plan.config.mesh, notice_s)
    in_use = [(cuts.cut_for(labs), chance) for labs, chance in presences.shares.items()]
    used = [
        UsedCut(
            labs=tuple(lab for lab in shares if lab in cut.labs),
            stages=len(cut.seats),
            step_s=cut.step_s,
            token_factor=cut.token_factor,
            speed=best_s / cut.cost_s,
            time_share=sum(chance for chosen, chance in in_use if chosen is cut),
            bound=cut.bound,
        )
        for cut in cuts.cuts
    ]
    return Switching(
        speed=together_s * steps_per_s(cuts, presences),
        aligned_speed=together_s * aligned_steps_per_s(cuts, shares),
        cuts=tuple(used),
        switch_s=cuts.switch_s,
        start_s=max((cut.start_s for cut in cuts.cuts), default=0.0),
        notice_s=notice_s,
        main_bytes=_main_bytes(cuts),
        shares=tuple(share_lines(cuts)),
        needed_limit=cuts.needed_limit,
    )


def _main_bytes(cuts: MajorityCuts) -> dict[str, float]:
    most = dict.fromkeys(cuts.shares, 0.0)
    for cut in cuts.cuts:
        for seat in cut.seats:
            of_node = sum(other.main_bytes for other in cut.seats if (other.lab, other.box) == (seat.lab, seat.box))
            most[seat.lab] = max(most[seat.lab], of_node)
    return {lab: nbytes for lab, nbytes in most.items() if nbytes}


def aligned_steps_per_s(cuts: MajorityCuts, shares: Mapping[str, float]) -> float:
    """Return the mean speed if a lab has its cards whenever one with a smaller share has them."""
    speed = 0.0
    for shorter, longer in pairwise([0.0, *sorted(set(shares.values()))]):
        if cut := cuts.cut_for([lab for lab, share in shares.items() if share >= longer]):
            speed += (longer - shorter) / cut.cost_s
    return speed


def presences_with_cuts(
    cuts: MajorityCuts, shares: Mapping[str, float], mesh: MeshSettings, notice_s: float
) -> Presences[str]:
    """Return which labs are present if those of the fastest possible cut train, and the others wait."""

    def working(labs: frozenset[str]) -> frozenset[str]:
        cut = cuts.cut_for(labs)
        return cut.labs if cut else frozenset()

    return drawn_presences(shares, mesh, working, notice_s)


def steps_per_s(cuts: MajorityCuts, presences: Presences[str]) -> float:
    """Return the mean speed of the labs that are present, less what each change of the cut costs."""
    speed = sum(chance / cut.cost_s for labs, chance in presences.shares.items() if (cut := cuts.cut_for(labs)))
    for (before, after), rate in presences.changes.items():
        if cuts.cut_for(before) is not cuts.cut_for(after):
            speed -= rate * _lost(cuts.cut_for(before), cuts.cut_for(after))
    return max(0.0, speed)


def _lost(before: MajorityCut | None, after: MajorityCut | None) -> float:
    """Return the steps that a change costs. None stands for a wait."""
    lost = 0.5 / before.token_factor if before else 0.0  # the step under way
    if after is not None:
        lost += ((before.save_s if before else 0.0) + AGREEING_S + after.fetch_s + after.start_s) / after.cost_s
    return lost
