"""A voter's check of a leader's proposal. `PaxosAcceptor` calls `error` before it votes.

A proposal is one of three kinds. A *rollback* extends `rollbacks`, a *commit* has a `record`, and any other is a
*change of view*, which changes members or their stages. Each has to follow on the newest decision. If voters may lie
(`view.tolerated`), it also has to be true as far as this voter knows: for example, a new member must have asked here.

A commit's `holders` are the replicas that hold its averages. `assignments` has all stages that a participant has ever
served, the present one last. A participant may only ever hold a limited *share* of the model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.rounds.commit_proposal import step_clip_factor
from actors.steps.rounds.record_bounds import is_record, is_round
from actors.steps.rounds.signed_averages import averages_error
from actors.steps.shared.best_step_rules import best_error
from actors.steps.shared.named_manifests import manifests_error
from actors.steps.shared.stage_assignment import (
    certificates_error,
    certified_ticket,
    may_hold,
)
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.voter_choice import new_member, voters_error
from checkpoint.format.holdings import Holdings

CARRIED = ("averages", "holders", "clip_factor", "resumed_from", "codec_learns", "load_signs")
"""The fields of the last commit that a change of view must repeat, because replicas that are behind need them."""


class ProposalCheck:
    """Checks a proposal's form and, if voters may lie, its truth as far as this voter knows.

    A voter that lags behind refuses at first, and is asked again.

    Args:
        context: shared state.
        admission_queue: who has asked to join, for a stage, or to leave.
    """

    def __init__(self, context: StepContext, admission_queue: AdmissionQueue) -> None:
        self._context = context
        self._admission_queue = admission_queue
        self._rollbacks: dict[object, set[str]] = {}
        """Step that would be given up, commit to return to, and its checkpoint -> leaders that have proposed it."""

    def slot_begun(self) -> None:
        """Forget what was proposed for the last slot."""
        self._rollbacks.clear()

    def error(self, leader: str, decision: Decision, averages: Mapping[str, SignedSum] | None = None) -> str:
        """Return what is wrong with a proposal; empty if nothing is. `averages`: as in `Accept`."""
        context = self._context
        rules: tuple[Callable[[Decision], str], ...] = (
            self._form_error,  # else members could commit a step that nobody can apply, or end the run early
            partial(manifests_error, context.decision),  # else a forged checkpoint could pass for a named one
            partial(certificates_error, context),  # else a key could leave its group, and get a share of its own
            self._forgets,  # else a resume would give everybody a further share of the model
            partial(best_error, context),  # else a leader could name another best step, or stop the run early
        )
        for rule in rules:
            if wrong := rule(decision):
                return wrong
        if not context.view.tolerated:  # the remaining checks find only lies
            return ""
        if decision.rollbacks != self._context.decision.rollbacks:
            return self._rollback_error(leader, decision) or self._members_error(decision)
        if decision.record is not None:
            if not is_record(self._context, decision, decision.record):
                return "its record has impossible figures"
            return "" if decision.finished else averages_error(self._context, leader, decision, averages or {})
        return self._members_error(decision) or self._assignments_error(decision) or self._carried_error(decision)

    def _form_error(self, decision: Decision) -> str:
        """Return what is wrong with a proposal's form. Any voter can check that, whatever messages it has missed."""
        context = self._context
        known = self._context.decision
        view = self._context.view
        is_other_view = decision.committee != view.committee or decision.members != view.members
        expected_number = view.number + 1 if is_other_view else view.number
        if decision.liars != known.liars or decision.view_number != expected_number:
            return "it does not follow on the committed view"
        if not decision.is_plausible(context.setup.stages):
            return "it cannot be a decision of this run"
        if wrong := voters_error(context, decision):
            return wrong
        if any(decision.assignments.get(member.peer_id, ())[-1:] != (member.stage,) for member in decision.members):
            return "a member would serve a stage that it is not assigned to"  # and get all its averages
        if decision.finished and min(known.step, decision.step) < context.last_step:
            return "it ends the run before its last step"
        if decision.rollbacks != known.rollbacks:
            return ""
        if decision.record is not None:
            return self._commit_error(decision, decision.record)
        return "" if decision.step == known.step else "it skips a step"

    def _forgets(self, decision: Decision) -> str:
        """Refuse a run's first decision if it omits layers that this founder knows were held in earlier runs."""
        own = self._context.setup.held_before
        proposed = decision.held_before
        if self._context.view.number > 0 or Holdings(proposed, own).entries == proposed:
            return ""
        return "it forgets what was held before the resume"

    def _rollback_error(self, leader: str, decision: Decision) -> str:
        """Check a rollback. No voter alone knows that a stage is lost, so more leaders than may lie must propose it."""
        known = self._context.decision
        if (decision.assignments, decision.tickets, decision.record) != (known.assignments, known.tickets, None):
            return "it changes assignments or commits a step with a rollback"
        if decision.spares != known.spares or decision.averages or decision.holders or decision.receipts:
            return "it changes spares or names averages with a rollback"
        leaders = self._rollbacks.setdefault((decision.rollbacks[-1], decision.resumed_from), set())
        leaders.add(leader)
        if len(leaders) > self._context.view.tolerated:
            return ""
        return f"only {len(leaders)} of {self._context.view.tolerated + 1} leaders have proposed to return to a commit"

    def _commit_error(self, decision: Decision, record: CommitRecord) -> str:
        """Check that a commit follows on the last step, keeps the members, and has an average for every stage."""
        context = self._context
        known = self._context.decision
        same = (decision.members, decision.assignments, decision.spares, decision.tickets) == (
            known.members,
            known.assignments,
            known.spares,
            known.tickets,
        )
        if not same:
            return "it changes members or assignments with a commit"
        if not is_round(context, record):
            return "its record does not have the steps of a round"
        if record.local_steps is not None:
            length = len(record.local_steps.losses)
        elif decision.finished:  # the closing decision commits no step
            length = 0
        else:
            length = 1
        if record.step != known.step or decision.step != known.step + length or decision.resumed_from:
            return "its record is about another step"
        if decision.finished:
            return ""
        if decision.averages.keys() != set(range(context.setup.stages)):
            return "it has no average for some stage"
        stages = {member.stage for member in decision.members if member.peer_id in decision.holders}
        if stages != decision.averages.keys():
            return "no participant holds the average of some stage"
        norm = record.grad_norm if record.grad_norm is not None else -1.0
        # `not norm >= 0` also refuses NaN.
        if not norm >= 0 or decision.clip_factor != step_clip_factor(context, norm):
            return "its clip factor does not follow from the norm"
        return ""

    def _carried_error(self, decision: Decision) -> str:
        """Check that a change of view keeps the `CARRIED` fields, and makes no spare of a participant unasked."""
        known = self._context.decision
        waiting = self._admission_queue
        if any(getattr(decision, name) != getattr(known, name) for name in CARRIED) or decision.receipts:
            return "it changes the last commit"
        asked = {peer for peer, request in waiting.stage_requests.items() if request.spare}
        asked |= {peer for peer, join in waiting.joiners.items() if join.report.spare}
        asked |= self._context.placement.unasked_spares()
        if len(set(decision.spares)) < len(decision.spares):
            return "it names a spare twice"
        return "" if set(decision.spares) - set(known.spares) <= asked else "a participant has not asked to be a spare"

    def _members_error(self, decision: Decision) -> str:
        """Check that each new member has asked for its vote, and that nobody loses one without a reason."""
        context = self._context
        after = {member.peer_id: member for member in decision.members}
        # The run's first decision confirms the founders, and adds the generation of each one's process.
        if context.view.number == 0:
            founders = {replace(member, generation=0) for member in decision.members}
            if context.view.committee and not founders.issubset(context.view.members):
                return "it has other members than the run has begun with"
            if context.view.committee:  # most members are not asked for their vote
                for member in context.view.members:
                    if member not in founders and member.peer_id in context.peers.reachable:
                        return f"{member.name} would be left out, and can be reached"
            return "" if after.get(context.me.peer_id) == context.me else "it has another entry for this participant"
        for member in context.view.members:
            if (
                member.peer_id in after
                and after[member.peer_id] != member
                and not self._has_asked(after[member.peer_id])
            ):
                return f"{member.name} has not asked for another vote"
            if after.get(member.peer_id) != member and not self._may_go(member, decision):
                return f"{member.name} would lose its vote, and can be reached"
        for peer in sorted(after.keys() - {member.peer_id for member in context.view.members}):
            if not self._has_asked(after[peer]):
                return f"{after[peer].name} has not asked for a vote"
        return ""

    def _assignments_error(self, decision: Decision) -> str:
        """Check that at most one member moves to another stage, and that each newcomer has asked and has its ticket."""
        context = self._context
        known = self._context.decision
        waiting = self._admission_queue
        moved = [peer for peer, stages in known.assignments.items() if decision.assignments.get(peer) != stages]
        if any(decision.assignments.get(peer, ())[-1:] == known.assignments[peer][-1:] for peer in moved):
            return "it moves a participant to its own stage"
        if any(
            len(held) > len(known.assignments.get(peer, ())) + 1 or not held
            for peer, held in decision.assignments.items()
        ):
            return "it does not assign one stage at a time"
        if len(moved) > 1:
            return "it moves several participants at once"
        if moved and len(decision.view.replicas(known.assignments[moved[0]][-1])) <= context.view.tolerated:
            return "a move leaves too few replicas behind"
        for ticket, peer in sorted(decision.tickets.items() - known.tickets.items()):
            if certified_ticket(context, peer) != ticket:
                return f"peer {peer[:12]} has not come with this ticket"
        for peer in sorted(decision.assignments.keys() - known.assignments.keys()):
            if peer not in waiting.stage_requests:
                return f"peer {peer[:12]} has not asked for a stage"
            ticket = context.peers.tickets.get(peer, "")
            if ticket and decision.tickets.get(ticket) != peer:
                return f"peer {peer[:12]} has a ticket that another participant has used"
            if peer not in context.peers.groups and peer not in context.peers.reachable:
                return f"the certificate of peer {peer[:12]} is not known here"
        return ""

    def _has_asked(self, voter: Voter) -> bool:
        """Whether a participant wants this vote, for the stage that it is assigned to."""
        join = self._admission_queue.joiners.get(voter.peer_id)
        asked = join is not None and voter == new_member(self._context, voter.peer_id, join)
        return asked and may_hold(self._context, voter.peer_id, voter.stage)

    def _may_go(self, member: Voter, decision: Decision) -> bool:
        """Whether a member may lose its seat: it is barred, unreachable, leaving, restarted, or changing stage."""
        context = self._context
        waiting = self._admission_queue
        peer = member.peer_id
        if decision.is_barred(peer):
            return True
        # This voter knows that it is here and stays, so it gives up its own seat only to move to another stage.
        if peer == context.me.peer_id and not context.process.leaving:
            return len(decision.assignments.get(peer, ())) > len(context.decision.assignments.get(peer, ()))
        return (
            peer in context.peers.gone
            or peer not in context.peers.reachable
            or waiting.leaving.get(peer) == member.generation
            or waiting.newest_generation(peer) > member.generation
            or len(decision.assignments.get(peer, ())) > len(context.decision.assignments.get(peer, ()))
        )
