"""How a participant learns of decisions, checks their proofs, and continues from them.

A decision leads to the next step, to an earlier commit, or to another *view*, which is the list of members. Its proof
is the signatures of a quorum of the view that made it. So a participant that was away has to follow the changes of view
in order. If they do not fit into one message, it asks for them in *pages*.

In a run with more than `setup.few` members, only the voters get a commit's *details*, such as each member's work and
speed. A decision's *roster* is its list of members with their stages. A participant that *has a store* can use the
checkpoint store.
"""

from __future__ import annotations

from dataclasses import replace

from actors.run_events.liars import LiarsNotTolerated, LiarsTolerated
from actors.run_events.planning import RolledBack, ViewChanged
from actors.run_events.run_end import LessonLearned, StoppedEarly
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accepted, Decided, DecisionRequest
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.member.decision_check import DecisionCheck
from actors.steps.member.departure import Departure
from actors.steps.member.leader import Leader
from actors.steps.member.tie_break import TieBreak
from actors.steps.rounds.commit_proposal import with_own_part
from actors.steps.shared.checkpoint_rules import has_store
from actors.steps.shared.effects import Committed, DecisionTaken, Finished, ServeStage
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.step_state import StepContext


class DecisionLog(Part):
    """Moves this participant on to each newer decision, and tells all parts what it changes.

    A decision arrives as the vote that completes a quorum at its leader, or as `Decided` from any peer, whose proof
    `DecisionCheck` examines first. `take` itself checks no proof. It ignores a decision that is not newer, or is
    impossible.

    A participant that was away may skip slots, so no part may assume that it sees every decision. All parts get the
    hook `decided`, and only then `slot_begun`. The closing decision leads to `Finished` instead.

    Args:
        context: shared state; `context.times` is written here.
        leader: announces a decision that its slot has made.
        departure: a participant that leaves begins no slot.
    """

    def __init__(self, context: StepContext, leader: Leader, departure: Departure) -> None:
        super().__init__(context)
        self._leader = leader
        self._departure = departure
        self._check = DecisionCheck(context)
        self._tie_break = TieBreak(context, self._announce)
        self.helpers = (self._tie_break,)
        self._lacks_voters = False
        """Whether users were last told that the view cannot tolerate its liars."""

    def begin(self) -> None:
        """Report the decision that this process has restored, as its predecessor may not have, and continue from it."""
        self._report(self._context.decision)
        if self._context.decision.finished:
            self._finish()
        else:
            self._note_tolerance()
            self._context.everyone.slot_begun()

    def decided(self, change: DecisionChange) -> None:
        """Pass the hook on to the tie break."""
        self._tie_break.decided(change)

    def peer_up(self, peer: str) -> None:
        """Ask a peer that has become reachable for the decisions that this participant has missed."""
        context = self._context
        context.greet(peer, DecisionRequest(context.decision.slot, has_store(context, context.me.peer_id)))

    @on_message(DecisionRequest)
    def requested(self, peer: str, message: DecisionRequest) -> None:
        """Send a peer the decisions that are newer than its slot, and note whether it has a store.

        If the peer is ahead, ask it for decisions in turn: this participant's own request may have been sent before
        their link existed.
        """
        stores = self._context.peers.stores
        if peer in self._context.peers.reachable:
            self._context.peers.slots[peer] = message.slot
        if message.has_store is not None and stores.get(peer) != message.has_store and not self._context.finished:
            stores[peer] = message.has_store
            self._context.everyone.stores_changed()
        self._context.send_newer_decision(peer, message.slot, message.view_number)
        if message.slot > self._context.decision.slot:
            self._context.send(peer, DecisionRequest(self._context.decision.slot))

    @on_message(Accepted)
    def accepted(self, peer: str, message: Accepted) -> None:
        """Count a signed vote for this leader's proposal. With a quorum, hand the decision to the tie break.

        `TieBreak` calls `_announce`, usually at once. If a driver supervises the run, it may first have to ask Ray's
        head.
        """
        context = self._context
        proposer = self._context.paxos.proposer
        proposal = proposer.proposal if proposer is not None and proposer.ballot == message.ballot else None
        if proposer is None or proposal is None or peer in proposer.accepted_by:
            return
        if not context.proofs.is_vote(context.view, message.ballot, proposal, peer, message.signature):
            context.ignore("a vote that its voter has not signed")
            return
        if context.paxos.on_accepted(peer, message) is not None:
            proof = context.proofs.prove(context.view, message.ballot, proposer.accepted_by)
            self._tie_break.accepted(Decided(proposal, proof), proposer.accepted_by)

    def _announce(self, decided: Decided) -> None:
        self._leader.announce(decided)
        self.take(decided)

    @on_message(Decided)
    def learned(self, peer: str, message: Decided) -> None:
        """Take a newer decision from a peer if it can be believed, and ask for the next page if there is one."""
        self._departure.heard(peer, message.decision)
        if message.decision.slot > self._context.decision.slot and self._check.believes(peer, message):
            self.take(message)
            if message.continues and self._context.decision is message.decision:
                self._check.ask_for_page(peer)

    @on_timer("newcomer")
    def answers_are_in(self, timer: str, text: str) -> None:
        """Take the decision that most peers report, since none has sent a proof that can be checked here in time."""
        if (message := self._check.most_say()) is not None:
            self.take(message)

    def take(self, message: Decided) -> None:
        """Continue from a decision that is proven, unless a newer one is known.

        The order matters: Paxos and the settings move on first, then missed decisions are reported before this one, and
        only then do the other parts hear of it.
        """
        context = self._context
        known = self._context.decision
        view = self._context.view
        decision = message.decision
        goes_backward = (len(decision.rollbacks), decision.step) < (len(known.rollbacks), known.step)
        decision.follow(known)
        # A view and a roster that are the very objects of the known decision have been checked before.
        is_checked = decision.view is known.view and decision.roster is known.roster and known.slot > 0
        if not (is_checked or decision.is_plausible(context.setup.stages)) or goes_backward:
            context.ignore("an impossible decision")
            return
        if context.finished or not context.paxos.on_decided(decision):
            return
        if decision.changes != known.changes:
            context.setup = context.setup.steered(decision.changes)
        gone, joined = decision.follow_view(known)
        missed_decisions = self._check.proven_before(view, message)
        for missed in missed_decisions:
            if 0 <= known.slot < missed.decision.slot:
                context.out.append(DecisionTaken(missed))
                self._report(missed.decision)
        context.proofs.learn(self._as_kept(message.proven), missed_decisions)
        context.out.append(DecisionTaken(message.proven))
        if decision.record is not None:
            self._committed(decision, decision.record)
        self._note_change(known, decision, gone, joined)
        self._note_tolerance()
        if decision.finished:
            self._finish()
            return
        stage = decision.assignments.get(context.me.peer_id, (context.me.stage,))[-1]
        kind = self._leader.kinds.current
        change = DecisionChange(known, view, decision, stage != context.me.stage, kind.outlasts_convictions)
        if change.rolled_back:
            self._note_rollback(decision)
        context.me = replace(context.me, stage=stage)
        context.everyone.decided(change)
        if change.stage_changed:
            context.out.append(ServeStage(stage))
        if not self._departure.go():
            context.everyone.slot_begun()

    def _finish(self) -> None:
        """End this participant's part in the run after the closing decision, and report an early stop."""
        context = self._context
        if (best := context.decision.best) is not None and best.last_commit:
            is_patience = context.setup.train.patience or not context.setup.train.learned_loss
            context.notify(
                StoppedEarly(best.last_commit, best.commit, best.loss)
                if is_patience
                else LessonLearned(best.last_commit)
            )
        context.finished = True
        self._leader.stop()
        context.timeouts.clear()
        context.out.append(Finished())

    def _committed(self, decision: Decision, record: CommitRecord) -> None:
        """Learn the step's duration and the members' speeds from a commit's record, and report the commit."""
        context = self._context
        context.times.decided_at = context.now
        step_s = record.seconds / max(1, record.commit - record.step)
        # A round's time includes its pauses, so the estimate may at most double. It is 0 before the first commit.
        context.times.step_s = min(step_s, 2 * context.times.step_s or step_s)
        by_name = {member.name: member.peer_id for member in decision.members} if decision.has_details else {}
        context.speeds.learn({by_name[name]: speed for name, speed in record.throughput.items() if name in by_name})
        profiles = record.profiles.items()
        rates = {by_name[name]: profile.up_bytes_per_s for name, profile in profiles if name in by_name}
        # A contributor without work has sent too little to measure its links.
        idle = {peer for name, peer in by_name.items() if peer in decision.contributors and not record.work.get(name)}
        context.speeds.learn_uplinks(rates, idle)
        # Only the flowing rounds of an open run measure downlinks.
        if record.flows:
            rates = {by_name[name]: profile.down_bytes_per_s for name, profile in profiles if name in by_name}
            context.speeds.learn_downlinks({peer: rate for peer, rate in rates.items() if peer not in idle})
        self._report(decision)

    def _report(self, decision: Decision) -> None:
        """Tell users what a decision commits. Without its details, this participant knows only its own part."""
        context = self._context
        record = decision.record
        own = self._context.plan.reported
        if record is None:
            return
        if decision.details is not None and len(decision.members) > context.setup.few:
            context.kept_details.keep(decision.slot, decision.details)
        # `decision.holders` are the members that took part in the commit's averages.
        is_own = own is not None and own.slot == decision.slot and context.me.peer_id in decision.holders
        if own is not None and is_own and not decision.has_details:
            record = with_own_part(record, context.me, own)
        context.out += [Committed(step_record, decision.omitted_details) for step_record in record.single_steps()]

    def _as_kept(self, proven: ProvenDecision) -> ProvenDecision:
        """Return a decision as it is kept for members that have missed it: in a large run, without its details."""
        is_large = len(proven.decision.members) > self._context.setup.few
        return ProvenDecision(proven.decision.as_kept(), proven.proof) if is_large else proven

    def _note_change(self, known: Decision, decision: Decision, gone: list[Voter], new: list[Voter]) -> None:
        """Note when members or their stages change."""
        context = self._context
        is_same = decision.roster is known.roster
        if not is_same and (gone or new or decision.assignments != known.assignments):
            context.times.changed_step = decision.step
            context.times.changed_at = context.now
        if decision.view_number != known.view_number and known.view_number > 0:
            left = tuple(member.name for member in gone)
            joined = tuple(member.name for member in new)
            stages = tuple(member.stage for member in new)
            context.notify(ViewChanged(decision.view_number, len(decision.members), left, joined, stages))

    def _note_tolerance(self) -> None:
        """Tell users when the view has too few voters for `consensus.liars`, and when it has enough again."""
        view = self._context.view
        lacks_voters = view.tolerated < view.liars
        if view.number <= 0 or lacks_voters == self._lacks_voters:
            return
        self._lacks_voters = lacks_voters
        kind = LiarsNotTolerated if lacks_voters else LiarsTolerated
        self._context.notify(kind(view.number, view.liars, view.voters))

    def _note_rollback(self, decision: Decision) -> None:
        context = self._context
        context.times.decided_at = context.now
        context.notify(RolledBack(*decision.rollbacks[-1]))
