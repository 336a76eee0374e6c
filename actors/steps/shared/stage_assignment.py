"""Decides which participant may serve which stage, and checks proposals against these rules.

A run can limit the *share* of the model that anybody ever gets to see (`layout.max_model_share`). The limit holds for
each *key* (peer id), and for its *group*: the keys of one site, delegate or group of tickets. A leader picks a
newcomer's stage with `stage_for`, and each voter checks the proposal with the `*_error` functions. *Reserved* stages
are those that an open run's contributors never get.

Every decision carries, for each peer id, all stages that it was ever assigned to, the newest last. Replicas provide
state by this log alone; what a participant claims about its past does not count. A key and its group are each limited,
together with what they have held in earlier runs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import StageRequest
from actors.steps.shared.carried_speeds import carried_speeds
from actors.steps.shared.held_layers import group_of, layers_held
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.step_state import StepContext
from sharding.plan.partition import is_within

Log = dict[str, tuple[int, ...]]
"""Peer id -> stages that it was ever assigned to, the newest last."""

ALIKE = 1.05
"""On a Ray cluster, the last of the stages that are within this factor of the slowest gets the newcomer. A later stage
also waits while the pipeline fills and drains, so only there a single further replica shortens the step."""


def first_assignments(members: Iterable[Voter]) -> Log:
    """The log of the members that begin a run."""
    return {member.peer_id: (member.stage,) for member in members}


def allowed(setup: StepSetup, stages: Iterable[int]) -> bool:
    """Whether one participant may have held all these stages."""
    held = set(stages)
    if not all(0 <= stage < setup.stages for stage in held):
        return False
    return setup.stages == 1 or is_within(sum(setup.share(stage) for stage in held), setup.layout.max_model_share)


def has_no_limit(setup: StepSetup, decision: Decision) -> bool:
    """Whether any participant may move to any stage. A guest would refuse that, since it applies the limit to all."""
    return setup.may_see_all_stages and not decision.tickets


def within_share(setup: StepSetup, decision: Decision, peer: str, stage: int) -> bool:
    """Whether a key and its group may each have a stage, with all that they have held in this run and before it.

    The rules apply in this order:

    1. With `setup.may_see_all_stages`, there is no limit. Once guests have joined, that holds only for a member without
       a ticket that keeps its stage.
    2. In an open run, a contributor gets no reserved stage. With sealed (encrypted) checkpoints, no group gets all of
       several reserved stages.
    3. The key's stages in this run must be within the limit, and a club's trustees must approve (`setup.admits`).
    4. The layers that the key has ever held must be within the limit, and so must those of its group. Stages that the
       owner has given to founders beyond the limit (`above_share`) are exempt.
    """
    keeps_stage = decision.assignments.get(peer, ())[-1:] == (stage,) and peer not in decision.tickets.values()
    if has_no_limit(setup, decision) or (setup.may_see_all_stages and keeps_stage):
        return 0 <= stage < setup.stages
    model = setup.layers
    exempt_stages = dict(decision.above_share)
    if stage in decision.reserved and peer in decision.contributors:
        return False
    # A site could get all unreserved stages as a contributor under false names, and would then have the whole model.
    if stage in decision.reserved and setup.checkpoint.is_sealed:
        held = layers_held(decision, model, group_of(decision, peer))
        lacking = model.layers(decision.reserved) - held
        if len(decision.reserved) > 1 and lacking and lacking <= model.layers([stage]):
            return False
    if not allowed(setup, (*decision.assignments.get(peer, ()), stage)) or not setup.admits(peer, stage):
        return False
    return setup.stages == 1 or all(
        stage in exempt_stages.get(key_or_group, ())
        or model.allows(layers_held(decision, model, key_or_group) | model.layers([stage]))
        for key_or_group in {peer, group_of(decision, peer)}
    )


def without_stand_in(context: StepContext) -> tuple[int, ...]:
    """Return the stages that the loss of one machine would leave without anybody who may take them over."""
    setup = context.setup
    view = context.view
    return tuple(
        stage
        for stage in range(setup.stages)
        if len(view.replicas(stage)) <= 1
        and not any(
            member.stage != stage and within_share(setup, context.decision, member.peer_id, stage)
            for member in view.members
        )
    )


def founders_above_share(setup: StepSetup, first: Decision, founders: Log) -> tuple[tuple[str, tuple[int, ...]], ...]:
    """Return `Decision.above_share` of a run's first decision. `founders`: the stages that the owner has given."""
    groups = tuple((peer, group) for peer, group in first.groups if peer in founders)
    founding = replace(first, assignments=founders, tickets={}, groups=groups)
    model = setup.layers
    stages = {**founders, **founding.stages_by_group}
    above = [
        key_or_group for key_or_group in sorted(stages) if not model.allows(layers_held(founding, model, key_or_group))
    ]
    return (
        tuple((key_or_group, tuple(sorted(stages[key_or_group]))) for key_or_group in above) if setup.stages > 1 else ()
    )


def groups_error(setup: StepSetup, before: Decision, after: Decision) -> str:
    """Why a decision must not be accepted, if it gives a key or group more than its share or forgets what one has held;
    else empty."""
    first = before.view_number == 0
    if not first and (after.held_before, after.above_share) != (before.held_before, before.above_share):
        return "it changes what was held when the run began"
    old, new = ((decision.assignments, decision.tickets, decision.groups) for decision in (before, after))
    if not first and new == old:  # as in every commit, and there may be thousands
        return ""
    if first and any(after.assignments.get(peer) != stages for peer, stages in before.assignments.items()):
        return "it gives a founder another stage than the owner has"
    if first and after.above_share != founders_above_share(setup, after, before.assignments):
        return "it does not say which founders have more than their share"
    for peer in after.group_by_peer.keys() | before.group_by_peer.keys():
        if group_of(after, peer) == group_of(before, peer):
            continue
        # A peer gets its group with its first assignment, or as a founder in the first decision.
        if peer not in after.assignments or (peer in before.assignments and not first):
            return f"it changes the group of peer {peer[:12]}"
    for peer, stages in after.assignments.items():
        added = stages[len(before.assignments.get(peer, ())) :]
        if not all(setup.admits(peer, stage) for stage in added):
            return f"the trustees' approval of peer {peer[:12]} has not arrived here"
        if not all(within_share(setup, after, peer, stage) for stage in added):
            return f"the group of peer {peer[:12]} would have held more of the model than one participant may"
    return ""


def certified_group(context: StepContext, peer: str) -> str:
    """Return the site or delegate in a peer's certificate; empty for none."""
    return context.setup.group if peer == context.me.peer_id else context.peers.groups.get(peer, "")


def certified_ticket(context: StepContext, peer: str) -> str:
    """Return the ticket by which a peer's certificate was made; empty for none."""
    return context.setup.ticket if peer == context.me.peer_id else context.peers.tickets.get(peer, "")


def certificates_error(context: StepContext, decision: Decision) -> str:
    """Why a decision must not be accepted, if it puts a new participant into another group than its certificate does,
    as far as that is known here."""
    known = context.decision
    peers = context.peers
    if known.view_number > 0 and len(decision.assignments) == len(known.assignments):
        return ""
    named = dict(decision.groups)
    for peer in decision.assignments.keys() - (known.assignments.keys() if known.view_number > 0 else ()):
        ticket = certified_ticket(context, peer)
        if peer not in peers.groups and peer not in peers.reachable:
            continue
        if named.get(peer, "") != certified_group(context, peer):
            return f"peer {peer[:12]} is not in the group that its certificate names"
        if ticket and peer not in named and group_of(decision, peer) != ticket.partition("/")[0]:
            return f"peer {peer[:12]} has come with another ticket"
        if hidden := context.trust.hidden_role(decision, peer):
            return hidden
        # Only the first decision gets here with a known peer: a founder that has come with a ticket.
        if ticket and peer in known.assignments and decision.tickets.get(ticket) != peer:
            return f"it does not name the ticket of the founder {peer[:12]}"
    return ""


def may_hold(context: StepContext, peer: str, stage: int) -> bool:
    """Whether a peer is assigned to a stage, and stays within its share."""
    decision = context.decision
    if decision.is_barred(peer) or decision.assignments.get(peer, ())[-1:] != (stage,):
        return False
    if decision.view_number == 0:
        return context.setup.admits(peer, stage)
    return within_share(context.setup, decision, peer, stage)


def assignments_error(
    setup: StepSetup,
    before: Mapping[str, tuple[int, ...]],
    after: Mapping[str, tuple[int, ...]],
    *,
    limits: bool = True,
) -> str:
    """Why a decision with this log must not be accepted; empty if it may be. `limits`: the share applies."""
    if after == before:
        return ""
    for peer, held in before.items():
        if after.get(peer, ())[: len(held)] != held:
            return f"the assignments of peer {peer[:12]} would be forgotten"
    for peer, held in after.items():
        if limits and held != before.get(peer) and not allowed(setup, held):
            return f"peer {peer[:12]} would have held stages {sorted(set(held))}, more of the model than one may"
    return ""


def tickets_error(before: Mapping[str, str], after: Mapping[str, str]) -> str:
    """Why a decision with these tickets must not be accepted; empty if it may be. A ticket is for one participant."""
    if after == before:
        return ""
    reused = next((ticket for ticket, peer in before.items() if after.get(ticket) != peer), None)
    return "" if reused is None else f"ticket {reused[:12]} would be used again"


def stage_for(
    context: StepContext,
    peer: str,
    wanted: StageRequest,
    strength: Mapping[int, float],
    decision: Decision | None = None,
    *,
    chooses: bool = True,
) -> int | None:
    """The stage that a newcomer should serve: the one that limits the run; None where none may be given to it.

    A key that returns after a resume gets layers that it has had, unless a stage has no replica.

    Args:
        context: shared state.
        peer: the newcomer.
        wanted: its request.
        strength: stage -> tokens/s of those who serve it, and of those on their way to it.
        decision: with the groups and assignments that count; None for the newest one.
        chooses: whether it may choose, by a wish or by having memory for only one stage.
    """
    setup = context.setup
    decision = decision or context.decision
    able = [stage for stage in range(setup.stages) if within_share(setup, decision, peer, stage)]
    able.sort(key=lambda stage: (strength.get(stage, 0.0), stage))
    before = decision.holdings_before.of(peer)
    if able and (slowest := strength.get(able[0], 0.0)) > 0:
        if setup.is_supervised:
            alike = [stage for stage in able if strength[stage] <= ALIKE * slowest]
            able[: len(alike)] = sorted(alike, reverse=True)
        # Stages whose layers the key has held before come first. The sort is stable, so the slowest stays ahead.
        able.sort(key=lambda stage: not setup.layers.layers([stage]) <= before)
    fitting = [stage for stage in able if not wanted.memory or setup.needs(stage) <= wanted.memory]
    if chooses and wanted.preferred_stage in fitting:
        return wanted.preferred_stage
    if not fitting:
        return None
    # Memory for only one stage would be a way to choose it, so that stage has to be the one that is needed most.
    if not chooses and len(fitting) == 1 and fitting != able[:1]:
        return None
    return fitting[0]


def strengths(context: StepContext, leaving: Iterable[str] = ()) -> dict[int, float]:
    """Stage -> tokens/s of its voters, and of participants that are assigned to it and do not vote yet."""
    strength = dict.fromkeys(range(context.setup.stages), 0.0)
    gone = set(leaving)
    stages = serving(context)
    for peer, speed in carried_speeds(context, stages).items():
        if peer not in gone:
            strength[stages[peer]] += speed
    return strength


def serving(context: StepContext) -> dict[str, int]:
    """Peer -> stage, of voters and of reachable participants that do not vote yet; without spares."""
    spares = set(context.decision.spares)
    stages = {member.peer_id: member.stage for member in context.view.members if member.peer_id not in spares}
    stages = context.absence.serving_members(stages)
    for peer in sorted(set(pending(context)) - spares):
        stages[peer] = context.decision.assignments[peer][-1]
    return stages


def pending(context: StepContext) -> list[str]:
    """Participants that are assigned to a stage, can be reached, and do not vote yet."""
    here = context.decision.assignments.keys() & context.peers.reachable - context.decision.liars_removed.keys()
    here -= set(context.decision.convicted)
    return [peer for peer in context.decision.assignments if context.view.member(peer) is None and peer in here]
