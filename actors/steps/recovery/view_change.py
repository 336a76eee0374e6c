"""Works out the change of members or of stage assignments that a leader proposes next.

The leader calls `next_view` when something may have changed. It starts a `_Draft` from the committed view, and lets it
remove dead members, admit joiners, give stages to newcomers, release members that leave, and move a replica. If the
draft then differs from the view, it becomes the proposal. A participant that moves loses its seat, fetches the new
stage, and is admitted again. A *share* is the limit on how much of the model a participant or its group may ever hold.

Some changes apply only to certain runs. Where members are checked, `convict` removes one whose work is proven wrong,
and the owner may *pardon* it. On a cluster, `release_saved` lets an *urgent* member go, whose node is about to be lost.
After a stage has lost all members, `stand_in` moves a replica there. A *spare* follows a stage without working.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from actors.migrations.levels import LAST_LEVEL
from actors.run_events.base import RunEvent
from actors.run_events.leadership import LiarRemoved
from actors.run_events.planning import ReplicaMoved, ReplicaStandsIn, ReplicaSucceeds, StageAssigned
from actors.run_events.shares import WishIgnored
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.evidence import Evidence
from actors.steps.consensus.membership_messages import AdmissionRequest
from actors.steps.migrations.committees import lacks_committee
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue, StageDenial
from actors.steps.recovery.empty_stages import stages_to_restore, stand_in
from actors.steps.recovery.rebalance import due_move, successor
from actors.steps.recovery.replaced_stages import replaces_stages, surplus_replica, without_taker
from actors.steps.recovery.rollback import lost_stages
from actors.steps.shared.checkpoint_rules import has_store, without_store
from actors.steps.shared.founders import founders_among
from actors.steps.shared.named_manifests import manifests_to_name
from actors.steps.shared.pardons import pardons_with
from actors.steps.shared.stage_assignment import (
    certified_group,
    certified_ticket,
    first_assignments,
    founders_above_share,
    may_hold,
    serving,
    stage_for,
    strengths,
)
from actors.steps.shared.steering_rules import next_changes
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.voter_choice import has_reachable_quorum, new_member, with_voters
from checkpoint.format.holdings import Holdings


@dataclass(frozen=True)
class ViewChange:
    """A change of view or of assignments that is due."""

    decision: Decision | None
    """The decision to propose; None if no change is due."""
    events: tuple[RunEvent, ...] = ()
    """The events to report when it is proposed."""
    denied: Mapping[str, StageDenial] = field(default_factory=dict)
    """Participants without a stage that cannot be given any."""


class _Draft:
    """The next view and assignments, as they are put together."""

    def __init__(self, context: StepContext, waiting: AdmissionQueue, member_reports: MemberReports) -> None:
        view = context.view
        self._context = context
        self._admission_queue = waiting
        self._member_reports = member_reports
        self.members = {member.peer_id: member for member in view.members}
        self.assignments = dict(context.decision.assignments)
        self.spares = set(context.decision.spares)
        if view.number == 0:
            generations = member_reports.generations()
            self.members = {
                member.peer_id: Voter(member.peer_id, generations.get(member.peer_id, 0), member.name, member.stage)
                for member in view.members
            }
            self.assignments = first_assignments(self.members.values())
            self.spares |= context.placement.first_spares(member_reports.reports)
        self.events: list[RunEvent] = []
        self.liars = dict(context.decision.liars_removed)
        self.denied: dict[str, StageDenial] = {}
        self.shares = self._first_shares() if view.number == 0 else context.decision
        """A decision that has the next `groups`, `held_before` and `above_share`."""
        self.tickets = dict(self.shares.tickets)

    def _first_shares(self) -> Decision:
        """Take the founders' groups and tickets from their certificates, and all that they know of earlier runs."""
        context = self._context
        reports = self._member_reports.reports.values()
        known = {context.setup.held_before, *(report.held_before for report in reports)}
        groups = tuple((peer, group) for peer in sorted(self.members) if (group := certified_group(context, peer)))
        tickets = {ticket: peer for peer in sorted(self.members) if (ticket := certified_ticket(context, peer))}
        first = replace(context.decision, groups=groups, tickets=tickets, held_before=Holdings(*known).entries)
        return replace(first, above_share=founders_above_share(context.setup, first, self.assignments))

    @property
    def view(self) -> tuple[Voter, ...]:
        """The members, ordered by peer id."""
        return tuple(sorted(self.members.values()))

    def _has_room(self, *, newcomer: str | None = None, **changes: Any) -> bool:
        """Whether the messages of the run would fit with this draft, and with these changes to its decision."""
        drafted = {"members": self.view, "assignments": self.assignments, "tickets": self.tickets, **changes}
        decision = replace(self.shares, spares=tuple(self.spares), liars_removed=self.liars, **drafted)
        return self._context.shape.has_room(decision, newcomer=newcomer)

    def remove_dead(self) -> None:
        """Remove members that are declared dead, have come back as a new generation, or have provably lied."""
        view = self._context.view
        if view.committee:  # otherwise the voters that the owner has removed would get seats in the next committee
            for peer in view.removed - self._context.peers.reachable:
                del self.members[peer]
        for peer, proof in self._context.proven_liars.items():
            if peer in self.members and peer != self._context.me.peer_id:
                del self.members[peer]
                self.liars[peer] = proof
                self.events.append(LiarRemoved(self._context.named(peer)))
        for peer, member in list(self.members.items()):
            has_restarted = self._admission_queue.newest_generation(peer) > member.generation
            loses_seat = peer in self._context.peers.gone and self._context.absence.may_unseat(len(self.members))
            if peer != self._context.me.peer_id and (has_restarted or loses_seat):
                del self.members[peer]

    def convict(self) -> tuple[Evidence, ...]:
        """Remove one participant whose work is proven wrong; return the evidence."""
        for peer, evidence in self._context.checks.evidence.items():
            if peer != self._context.me.peer_id:
                self.members.pop(peer, None)
                return (evidence,)
        return ()

    def admit(self, lost: Collection[int] = ()) -> None:
        """Add joiners that hold the step's parameters. A replica has to attest that, if their stage has any.

        A joiner that will load a `lost` stage from the store need not hold the parameters yet. Its vote may be all that
        the run has left when the other lost stages are served.
        """
        context = self._context
        waiting = self._admission_queue
        served = self._member_reports.served_stages()
        with_founder = served.difference(self._member_reports.missing_stages())
        long_waiting = waiting.long_waiting()
        for peer, join in waiting.joiners.items():
            # The stages that have a replica to attest this joiner. A trusted joiner does not depend on a contributor's
            # word.
            attesters = with_founder if context.trust.may_restore_stage(peer) else served
            attested = join.stage not in attesters or _attested(context, waiting, peer, join)
            is_name_taken = any(member.name == join.name for other, member in self.members.items() if other != peer)
            is_allowed = attested and not is_name_taken and may_hold(context, peer, join.stage)
            ready = join.report.commit == context.step or (join.stage in lost and has_store(context, peer))
            if is_allowed and ready and _admissible(context, peer, join, peer in long_waiting):
                voter = new_member(context, peer, join)
                if peer not in self.members and not self._has_room(members=(*self.view, voter)):
                    self.denied[peer] = StageDenial.NO_ROOM
                    continue
                self.members.setdefault(peer, voter)
                self.spares = self.spares | {peer} if join.report.spare else self.spares - {peer}

    def assign(self, without_work: Collection[str] = ()) -> None:
        """Give a stage to each participant that has asked for one, if one fits its memory and its share.

        `priority` ranks the stages, the lowest first. A stage without any participant comes first, if a driver replaces
        lost ones. Next comes one that needs this newcomer's access to the store, then the slowest, and last the full
        ones. A spare goes by the fewest spares instead of the speed. A newcomer may choose its stage, but a guest only
        if the run allows that. A ticket brings in only one participant.
        """
        context = self._context
        waiting = self._admission_queue
        strength = strengths(context, (*waiting.leaving, *without_work))
        spares = context.placement.counted_spares(self.spares)
        standing_by = Counter(stages[-1] for peer, stages in self.assignments.items() if peer in spares)
        sizes = Counter(serving(context).values())
        standing_by.subtract({stage: context.placement.spares_needed(stage) for stage in strength})
        empty_stages = set()
        if waiting.stage_requests and replaces_stages(context):
            empty_stages = set(without_taker(context, strength))
        for peer, request in waiting.stage_requests.items():
            if peer in self.assignments or peer not in context.peers.reachable or peer in context.peers.gone:
                continue
            if not any(context.setup.admits(peer, stage) for stage in range(context.setup.stages)):
                continue  # it asks the trustees, and its request stays here
            # The stage with the lowest value is preferred. That is its speed or, for a spare, its surplus of spares.
            priority: Mapping[int, float] = {**standing_by} if request.spare else strength
            priority = {**priority, **dict.fromkeys(context.placement.full_stages(peer, sizes), math.inf)}
            if has_store(context, peer):
                unsaved = without_store(context, {member.peer_id: member.stage for member in self.members.values()})
                priority = {**priority, **dict.fromkeys(unsaved, -1.0)}
            ticket = context.peers.tickets.get(peer)
            if ticket and self.tickets.get(ticket, peer) != peer:
                self.denied[peer] = StageDenial.TICKET_USED
                continue
            tickets = {**self.tickets, ticket: peer} if ticket else self.tickets
            groups = self.shares.groups
            if group := certified_group(context, peer):
                groups = tuple(sorted((*groups, (peer, group))))
            drafted = replace(self.shares, assignments=self.assignments, tickets=tickets, groups=groups)
            if context.absence.defers_assignment(request.preferred_stage, strength, waiting.waited_for_stage(peer)):
                continue
            may_choose = not ticket or context.setup.layout.guests_choose_stage
            chooses = may_choose or context.absence.grants_wish(request.preferred_stage, strength)
            if empty_stages:  # the run stands still without them, so wishes and spares come later
                priority = {**priority, **dict.fromkeys(empty_stages, -math.inf)}
                request = replace(request, preferred_stage=-1)
            stage = stage_for(context, peer, request, priority, drafted, chooses=chooses)
            if stage is None:
                fits = stage_for(context, peer, request, priority, drafted) is not None
                self.denied[peer] = StageDenial.ONE_FIT if fits else StageDenial.NO_FIT
                continue
            if not self._has_room(newcomer=request.name, tickets=tickets, groups=groups):
                self.denied[peer] = StageDenial.NO_ROOM
                continue
            if not chooses and request.preferred_stage not in (-1, stage):
                self.events.append(WishIgnored(request.name, request.preferred_stage))
            self.tickets = tickets
            self.shares = drafted
            self.assignments[peer] = (stage,)
            empty_stages.discard(stage)
            if request.spare:
                self.spares.add(peer)
                standing_by[stage] += 1
            else:
                strength[stage] += context.speeds.of(peer)
                sizes[stage] += 1
            self.events.append(StageAssigned(request.name, stage, request.spare))

    def release(self) -> None:
        """Remove members that want to leave, but not the last one of a stage, or with the run's corpus."""
        for peer, generation in self._admission_queue.leaving.items():
            member = self.members.get(peer)
            if member is None or member.generation != generation:
                continue
            reports = self._member_reports
            others = [other for other in reports.workers() if other in self.members and other != peer]
            served = any(reports.stage_of(other) == member.stage for other in founders_among(self._context, others))
            is_replaced = served and any(reports.reports[other].data_ok for other in others)
            if self._context.absence.may_leave(len(self.members), is_replaced=is_replaced):
                del self.members[peer]

    def release_saved(self) -> None:
        """Remove the members that cannot wait for a successor, once the step's state outlasts them."""
        context = self._context
        waiting = self._admission_queue
        saved = [peer for peer in waiting.urgent if peer in self.members and waiting.is_saved(peer)]
        has_work_left = context.step < context.last_step
        if has_work_left and self.members.keys() - waiting.leaving.keys():  # somebody has to admit the newcomers
            for peer in saved:
                del self.members[peer]

    def succeed(self) -> None:
        """Send a replica of another stage to take the place of the last one of a stage, which wants to leave."""
        view = self._context.view
        waiting = self._admission_queue
        leaving = {peer for peer, generation in waiting.leaving.items() if view.is_admitted(peer, generation)}
        succession = successor(self._context, self._member_reports.workers(), leaving)
        if succession is not None and self._context.absence.keeps_last_replica:
            peer, leaver = succession
            stage = self.members[leaver].stage
            del self.members[peer]
            self.assignments[peer] = (*self.assignments[peer], stage)
            self.events.append(ReplicaSucceeds(self._context.named(peer), stage, self._context.named(leaver)))

    def stand_in(self, lost: Collection[int]) -> None:
        """Move a replica to a lost stage for which no newcomer has come."""
        leaving = self._admission_queue.leaving
        if replaces_stages(self._context):
            choice = surplus_replica(self._context, self._member_reports, leaving)
        else:
            choice = stand_in(self._context, lost, leaving)
        if choice is not None and self._has_room(newcomer=""):
            peer, stage = choice
            del self.members[peer]
            self.assignments[peer] = (*self.assignments[peer], stage)
            self.events.append(ReplicaStandsIn(self._context.named(peer), stage))

    def move(self, *, spent: bool = False, without_work: Collection[str] = ()) -> None:
        """Move a replica to a stage that needs it more, if that is worth it. See `next_view`."""
        ready = [peer for peer in self._member_reports.workers() if peer not in without_work]
        left_out = self._member_reports.excluded | self._member_reports.disconnected
        move = self._context.placement.priority_move(ready, spent=spent, left_out=left_out)
        if move is None and not spent:
            move = due_move(self._context, self._member_reports.active_workers(), without_work)
        if move is None or not self._has_room(newcomer=""):  # each move is remembered, and none is needed
            return
        replicas = self._context.view.replicas(self.members[move.peer].stage)
        staying = founders_among(
            self._context, (replica.peer_id for replica in replicas if replica.peer_id != move.peer)
        )
        if staying and self._context.faults.unreliable.issuperset(staying):
            return  # only unreliable founders would be left with the stage
        del self.members[move.peer]
        self.assignments[move.peer] = (*self.assignments[move.peer], move.target)
        self.events.append(ReplicaMoved(self._context.named(move.peer), move.target, move.before, move.after))


def next_view(
    context: StepContext,
    waiting: AdmissionQueue,
    member_reports: MemberReports,
    *,
    idle: bool,
    spent: bool = False,
    without_work: Collection[str] = (),
) -> ViewChange:
    """Return the change of view or of assignments that is due.

    Dead members are removed immediately. Joiners are admitted and stages assigned while nothing is averaged. Members
    leave or move only before anything is counted, as their part of the step would be lost. Only the placement
    policy's own moves cannot wait.

    Args:
        context: shared state.
        waiting: requests to join, to leave, or for a stage.
        member_reports: what members hold.
        idle: whether nothing is averaged.
        spent: whether any member may have counted something in this step.
        without_work: contributors that get no microbatches for now, and so do not carry their stage.
    """
    view = context.view
    decision = context.decision
    draft = _Draft(context, waiting, member_reports)
    draft.remove_dead()
    evidence = draft.convict()
    idle = idle and not evidence
    if idle:
        lost = stages_to_restore(context, member_reports)
        # The rollback also restores the stages whose members are here, but have lost their state.
        draft.admit(lost_stages(context, member_reports, member_reports.missing_stages()) if lost else ())
        draft.assign(without_work)
        may_stand_in = lost or replaces_stages(context)
        if may_stand_in and (draft.view, draft.assignments) == (view.members, decision.assignments):
            draft.stand_in(lost)
        draft.release_saved()
    # Nobody leaves or moves while a checkpoint for a leaving last replica is awaited, since all members write it.
    if idle and not spent and not awaits_save(context, waiting, member_reports):
        draft.release()
        if draft.view == view.members and (draft.tickets, draft.shares.groups) == (decision.tickets, decision.groups):
            # A move is checked against the decided shares, so it waits for a draft that leaves them unchanged.
            if waiting.leaving:
                draft.succeed()
            else:
                draft.move(without_work=without_work)
    elif idle and (draft.view, draft.assignments) == (view.members, decision.assignments):
        draft.move(spent=True)
    # The draft is complete. A pardon or a change of settings also needs a decision, and waits for a round's end.
    after = draft.view
    denied = draft.denied
    spares = tuple(sorted(draft.spares))
    is_same = (after, draft.assignments, spares) == (view.members, decision.assignments, decision.spares)
    between_rounds = idle and not spent and not context.plan.routes
    may_pardon = between_rounds or (idle and member_reports.missing_stages())
    pardon = context.checks.pardon if may_pardon else None
    convicted = [peer for peer in decision.convicted if pardon is None or peer != pardon.peer]
    is_paused = idle and not member_reports.origins()  # a data mix that nobody can read must remain changeable
    changes = next_changes(context) if between_rounds or is_paused else decision.changes
    needs_committee = lacks_committee(context.view, context.setup.committee_size)
    has_other_reason = evidence or pardon or needs_committee
    if is_same and changes == decision.changes and not has_other_reason:
        return ViewChange(None, denied=denied)
    # A change of view repeats what the last commit says about its update, which replicas that are behind need.
    averages = decision.averages
    holders = decision.holders
    factor = decision.clip_factor
    slot = decision.slot + 1
    step = context.step
    proposal = Decision(
        slot,
        view.number,
        after,
        step,
        None,
        averages,
        holders,
        factor,
        assignments=draft.assignments,
        resumed_from=decision.resumed_from,
        newest_checkpoint=context.saved.newest_checkpoint,
        spares=spares,
        rollbacks=decision.rollbacks,
        liars=decision.liars,
        tickets=draft.tickets,
        liars_removed=draft.liars,
        codec_learns=decision.codec_learns,
        load_signs=decision.load_signs,
        postpones_snapshot=decision.postpones_snapshot,
        adds_snapshot=decision.adds_snapshot,
        convicted=(*convicted, *(proof.peer for proof in evidence)),
        pardons=pardons_with(decision, pardon) if pardon else decision.pardons,
        changes=changes,
        reserved=context.setup.layout.reserved,
        evidence=evidence,
        groups=draft.shares.groups,
        held_before=draft.shares.held_before,
        above_share=draft.shares.above_share,
        manifests=manifests_to_name(context),
        level=LAST_LEVEL,
        best=decision.best,
        losses=decision.losses,
    )
    proposal = with_voters(context, proposal)
    if proposal.committee != view.committee and not has_reachable_quorum(context, proposal):
        return ViewChange(None, denied=denied)
    return ViewChange(proposal, tuple(draft.events), denied)


def awaits_save(context: StepContext, waiting: AdmissionQueue, member_reports: MemberReports) -> bool:
    """Whether a stage's last replica is about to go with its node, so that no further step may be committed."""
    if not waiting.urgent or context.step >= context.last_step or member_reports.missing_stages():
        return False
    workers = member_reports.workers()
    staying = {member_reports.stage_of(peer) for peer in workers if peer not in waiting.leaving}
    return any(peer in waiting.urgent and member_reports.stage_of(peer) not in staying for peer in workers)


def lets_leave(context: StepContext, waiting: AdmissionQueue, member_reports: MemberReports) -> bool:
    """Whether a member could leave, or get a successor, if nothing were counted."""
    if not waiting.leaving:
        return False
    draft = _Draft(context, waiting, member_reports)
    draft.release()
    if draft.view == context.view.members:
        draft.succeed()
    return draft.view != context.view.members


def _attested(context: StepContext, waiting: AdmissionQueue, peer: str, join: AdmissionRequest) -> bool:
    """Whether a replica has attested that the joiner holds the parameters of this commit."""
    return waiting.attested.get(peer) == (join.report.generation, context.step)


def _admissible(context: StepContext, peer: str, join: AdmissionRequest, long_waiting: bool) -> bool:
    """Whether a joiner is in this run and reaches all members. After a long wait, those of its stage suffice."""
    others = [member for member in context.view.members if member.peer_id != peer]
    unreachable = context.peers.reachable & set(join.report.unreachable)
    near = {member.peer_id for member in others if not long_waiting or member.stage == join.stage}
    return (
        peer in context.peers.reachable
        and peer not in context.peers.gone
        and join.report.timeline == context.timeline
        and join.report.config_hash == context.setup.config_hash
        and 0 <= join.stage < context.setup.stages
        and not near & unreachable
    )
