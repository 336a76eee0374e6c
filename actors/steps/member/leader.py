"""The leader's side of a step: learn what members hold, plan the microbatches, have them averaged, propose a commit.

    gather ──a quorum promised, the others answered or are late──> work ──all counted──> average ──all ready──> vote
       │                                                            │  ^                   │  │                  ^
       │                                                            │  └─ a loss, a mismatch  │                  │
       └── something was accepted before: propose it again ─────────┴── a view change is due ─┴──────────────────┘

After any loss the way back is the same: plan again from what members report.

A *slot* is one instance of Paxos, and decides one thing: a commit, a change of the members (the *view*), or a rollback.
A *ballot* is one attempt to lead a slot. A replica has *counted* a microbatch once it has added its gradient. An
*order* is the leader's newest `Plan` or `StartAveraging`.

Two additions to Paxos appear here. If voters may lie, a quorum has to *endorse* a proposal before anybody accepts it.
If only a committee votes, the other members follow a new leader once it shows a *mandate*: a quorum's signed promises.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable

from actors.run_events.leadership import LeaderChanged, LeaderSteppedDown
from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.leader_messages import (
    AveragingStalled,
    ReadyToCommit,
    ReportUpdate,
    ResendOrder,
    SpeedChanged,
)
from actors.steps.consensus.membership_messages import AdmissionRequest, LeaveRequest, StageRequest, StateAttestation
from actors.steps.consensus.messages import Decided, Endorsed, Promise
from actors.steps.consensus.proof import ProvenDecision, Vote
from actors.steps.member.gather_phase import GatherPhase
from actors.steps.pipeline.messages import MicrobatchDone, MicrobatchLate
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.rounds.kind import RoundKinds
from actors.steps.rounds.led_slot import LedSlot, Pause
from actors.steps.rounds.phases import Idle, LeaderPhase, Phase, VotePhase
from actors.steps.shared.equivocations import see
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext

TIMERS = (
    "gather",
    "done",
    "straggler",
    "prepared",
    "heartbeat",
    "start",
    "lost",
    "saving",
    "absence",
    "changes",
    "deadline",
)
"""The timers of the leader and its phases. `Leader.stop` cancels all of them."""


class Leader(Part):
    """Leads a slot to its decision, if it is this participant's turn or it has won an election.

    Every participant has one, which is idle most of the time. `slot_begun` starts it with ballot 0 at the slot's first
    leader, and `LeaderElection` with a higher ballot after that one has failed. Each message and timer goes to the
    present phase, which returns the next one.

    Its own state may be lost at any time: a successor rebuilds it from what the members report. For safety, a leader
    must propose again what a quorum's promises show as accepted. It skips that question only with ballot 0, where
    nothing can have been accepted before, and a restarted process never uses ballot 0 for the slot that it may have
    led.

    Args:
        context: shared state.
        saver: the run ends only after its last checkpoint.
        kinds: the run's kinds of round; by default only exact ones.
    """

    def __init__(self, context: StepContext, saver: CheckpointSaver, kinds: RoundKinds | None = None) -> None:
        super().__init__(context)
        self._checkpoint_saver = saver
        self.admission_queue = AdmissionQueue(context)
        self.kinds = kinds or RoundKinds(context)
        self._slot = self.kinds.current.slot(self.admission_queue)
        self._phase: Phase = Idle(self._slot)
        self._restarted = context.process.restart_count > 0
        """Whether an earlier process may have led the slot already: then a higher ballot is needed."""
        self._may_assume = not self._restarted
        """Whether it may assume that nobody has worked in a new slot. After a restart it may not, until it has planned
        once: the earlier process may already have sent a plan."""
        self._carried: LedSlot | None = None
        """What it knew in the previous slot, if that only changed members or assignments, so that the work is still
        valid."""
        self.stepped_down_at = -math.inf
        """When it gave up leading, so that another one has the time to begin."""

    @property
    def phase(self) -> LeaderPhase:
        """What this leader waits for."""
        return self._phase.name

    @property
    def pause(self) -> Pause | None:
        """Why this leader does not continue, also if that is no fault."""
        return self._slot.paused

    @property
    def why_paused(self) -> str:
        """Why the slot is paused; empty while it is not, and before the first step."""
        pause = self._slot.paused
        return pause.detail if pause is not None and pause.reason.is_fault else ""

    def may_return(self, peer: str) -> bool:
        """Whether a member whose suspension has run out may work again."""
        return all(kind.may_return(peer) for kind in self.kinds.all)

    # Beginning and ending

    def decided(self, change: DecisionChange) -> None:
        """Stop leading the decided slot, and keep the members' reports if the next slot can continue from them.

        This is not left to `slot_begun`, because a participant that leaves begins no other slot.
        """
        reports = self._slot.member_reports
        before = change.before
        after = change.decision
        is_own_proposal = after is self._slot.proposal and after.slot == before.slot + 1 and before.view_number > 0
        work_continues = not change.ends_work
        reports_are_valid = is_own_proposal and self._slot.has_worked and not reports.resetting
        # Keep the reports only after this leader's own change of view, if no member was discarding its gradients.
        self._carried = (
            self._slot if self.kinds.current.carries_reports and work_continues and reports_are_valid else None
        )
        self.stop()

    def slot_begun(self) -> None:
        """Lead the slot if it is this member's turn."""
        paxos = self._context.paxos
        restarted = self._restarted
        self._restarted = False
        if paxos.is_voter and paxos.leader.peer_id == self._context.me.peer_id:
            # Ballots go round the members, so a whole turn later the ballot is this member's again, and unused.
            self.begin_slot(paxos.promised + len(paxos.view.members) if restarted else 0)
        else:
            self.begin_slot(None)

    def continue_slot(self) -> None:
        """Take part in a slot that an earlier process of this generation may have led."""
        self._restarted = True
        self.slot_begun()

    def begin_slot(self, ballot: int | None) -> None:
        """Begin a slot, and lead it if `ballot` is given."""
        context = self._context
        self.stop()
        carried = self._carried
        self._carried = None
        joiner_reports = {peer: join.report for peer, join in self.admission_queue.joiners.items()}
        self.admission_queue.begin_slot()
        if ballot is None or not context.paxos.is_voter:
            return
        prepare = context.paxos.start_prepare(ballot)
        self._schedule_heartbeat()
        # Paxos phase 1 is skipped in two cases. First, after a commit: the decision says who has the parameters.
        if ballot == 0 and context.decision.details is not None and self._may_assume:
            self._slot.member_reports.assume()
            self._continue(LeaderPhase.WORK)
            return
        # Second, after its own change of view, this leader still knows what the members hold.
        if ballot == 0 and carried is not None:
            self._slot.member_reports.carry_over(carried.member_reports, joiner_reports)
            self._slot.planner.take_over(losses=carried.planner.round.losses)
            self._slot.exclude_unreachable()
            self._continue(LeaderPhase.WORK)
            return
        if ballot > 0:
            context.notify(LeaderChanged(context.me.name, context.step, ballot))
        self._continue(LeaderPhase.GATHER)
        self._slot.broadcast.send_order(prepare)

    def stop(self) -> None:
        """Stop leading: cancel the timers, and forget the slot's state."""
        for timer in TIMERS:
            self._context.timeouts.cancel((timer,))
        self._slot = self.kinds.current.slot(self.admission_queue)
        self._phase = Idle(self._slot)

    def _continue(self, following: LeaderPhase) -> None:
        """Enter the next phase, and those that follow on it at once."""
        while following is not self._phase.name:
            self._phase = self._make(following)
            following = self._phase.enter()

    def _make(self, phase: LeaderPhase) -> Phase:
        match phase:
            case LeaderPhase.GATHER:
                return GatherPhase(self._slot)
            case LeaderPhase.WORK:
                self._slot.has_worked = True
                self._may_assume = True
                return self.kinds.current.work_phase(self._slot, self._checkpoint_saver)
            case LeaderPhase.AVERAGE:
                return self.kinds.current.average_phase(self._slot)
            case LeaderPhase.VOTE:
                return VotePhase(self._slot)
            case LeaderPhase.IDLE:
                return Idle(self._slot)

    # Events

    def checkpoints_changed(self) -> None:
        """Check again what is due, because the run's end or a rollback may have been waiting for a checkpoint."""
        self.consider()

    def consider(self) -> None:
        """Let the present phase check what is due, after a change that did not come as one of the slot's messages."""
        self._continue(self._phase.consider())

    def consider_soon(self) -> None:
        """Call this instead of `consider` for frequent changes. A large mesh then checks once for a burst of them."""
        self._continue(self._phase.consider_soon())

    def advance(self, event: Callable[[Phase], LeaderPhase]) -> None:
        """Give the present phase an event that only an extension's phases know. `event` returns the next phase."""
        self._continue(event(self._phase))

    @on_message(Promise)
    def promise(self, sender: str, message: Promise) -> None:
        """Verify a member's promise to follow this leader, and pass it with the member's report to the phase."""
        if not self._is_endorsed(message.accepted):
            self._context.ignore("a promise with a proposal that no quorum has endorsed")
            return
        if message.seen is not None:
            see(self._context, message.seen)
        if not self._is_signed(sender, message):
            self._context.ignore("a promise that its voter has not signed")
            return
        self._context.paxos.on_promise(sender, message)
        self._continue(self._phase.promise(sender, message))

    def _is_signed(self, sender: str, promise: Promise) -> bool:
        """Whether a promise can be part of a mandate, if one is needed."""
        context = self._context
        if not (context.paxos.needs_mandate(promise.ballot) and context.view.has_vote(sender)):
            return True
        return context.proofs.is_promise(context.view, promise.slot, promise.ballot, sender, promise.signature)

    def _is_endorsed(self, accepted: Proposal | None) -> bool:
        """Whether an honest voter can have accepted this proposal. If voters may lie, a quorum must endorse it."""
        view = self._context.view
        endorsement = accepted.endorsement if accepted is not None else None
        if accepted is None or not view.tolerated:
            return True
        if endorsement is None or endorsement.ballot != accepted.ballot:
            return False
        return self._context.proofs.proves(view, ProvenDecision(accepted.decision, endorsement), Vote.ENDORSE)

    @on_message(Endorsed)
    def endorsed(self, sender: str, message: Endorsed) -> None:
        """Count a voter's endorsement of the proposal. With a quorum, ask the voters to accept it."""
        context = self._context
        proposer = self._context.paxos.proposer
        if proposer is None or proposer.proposal is None or sender in proposer.endorsed_by:
            return
        proposal = proposer.proposal
        ballot = proposer.ballot
        proofs = context.proofs
        if not proofs.is_vote(context.view, ballot, proposal, sender, message.signature, Vote.ENDORSE):
            context.ignore("an endorsement that its voter has not signed")
        elif context.paxos.on_endorsed(sender, message):
            proposer.endorsement = proofs.prove(context.view, ballot, proposer.endorsed_by)
            self._slot.broadcast.ask_for_votes(proposal)

    @on_message(ReportUpdate)
    def report_update(self, sender: str, message: ReportUpdate) -> None:
        """Pass on a member's report of what it holds, unless it comes from a process that is not admitted."""
        context = self._context
        generation = message.report.generation
        if context.view.is_admitted(sender, generation):
            context.absence.member_reported(sender, generation, self.admission_queue)
            self.admission_queue.note_commit(sender, message.report)
            for kind in self.kinds.all:
                kind.member_reported(sender, message.report)
            if message.averaging:
                self._phase.averaging_advances(sender, message)
            self._continue(self._phase.report(sender, message.report))

    @on_message(SpeedChanged)
    def speed_changed(self, sender: str, message: SpeedChanged) -> None:
        """Record the speed that a member has measured in a step of the round."""
        self._context.trust.speed_told(sender, message.tokens_per_s)
        self._slot.member_reports.speed_changed(sender, message.tokens_per_s)

    @on_message(StageRequest, LeaveRequest, StateAttestation)
    def request(self, sender: str, message: AdmissionRequest | StageRequest | LeaveRequest | StateAttestation) -> None:
        """Queue a request for a vote, for a stage or to leave, or a replica's attestation of a joiner's state."""
        if self.admission_queue.receive(sender, message):
            self._continue(self._phase.requested())

    @on_message(MicrobatchDone)
    def microbatch_done(self, sender: str, message: MicrobatchDone) -> None:
        """Tell the phase that a microbatch has passed forward and backward through all stages."""
        self._continue(self._phase.microbatch_returned(sender, message))

    @on_message(MicrobatchLate)
    def microbatch_late(self, sender: str, message: MicrobatchLate) -> None:
        """Tell the phase that a microbatch has not come back from a participant in time."""
        self._continue(self._phase.microbatch_overdue(sender, message))

    def exclude(self, peers: Iterable[str], why: str) -> None:
        """Leave members out of the step, if this participant leads it. `work_dropped` has to follow."""
        for peer in peers:
            if self.phase is not LeaderPhase.IDLE and peer not in self._slot.member_reports.excluded:
                self._slot.exclude(peer, why)
                self._slot.planner.planned = False

    def work_dropped(self, peer: str, key: tuple[Purpose, int] | None = None) -> None:
        """Tell the phase that non-finite values have cost the microbatch `key`, or with None all a member's work."""
        self._continue(self._phase.work_dropped(peer, key))

    def values_refused(self, witness: str, peer: str, key: tuple[Purpose, int], *, is_confirmed: bool) -> None:
        """Tell the phase that a contributor has dropped the microbatch `key` for a neighbour's non-finite values."""
        self._continue(self._phase.values_refused(witness, peer, key, is_confirmed=is_confirmed))

    @on_message(ReadyToCommit)
    def ready_to_commit(self, sender: str, message: ReadyToCommit) -> None:
        """Tell the phase that a participant holds its stage's average."""
        message = self._context.trust.believed_report(sender, message)
        self.kinds.current.member_ready(sender, message)
        self._continue(self._phase.ready_to_commit(sender, message))

    def claim_refused(self, peer: str, message: object, wrong: str) -> None:
        """Continue the step without a member whose `ReadyToCommit` was refused, instead of waiting for a valid one."""
        if isinstance(message, ReadyToCommit):
            self._continue(self._phase.not_ready(peer, message, wrong))

    @on_message(AveragingStalled)
    def averaging_stalled(self, sender: str, message: AveragingStalled) -> None:
        """Tell the phase that a participant misses parts of the average."""
        self._continue(self._phase.averaging_stalled(sender, message))

    def peer_up(self, peer: str) -> None:
        """Bring a peer that has become reachable up to date, since it may have missed the last order."""
        self._slot.broadcast.welcome(peer)
        self.peers_changed()

    def peer_lost(self, peer: str) -> None:
        """Note that a peer cannot be reached, so that others do its work."""
        self._context.absence.peer_lost(peer, self.admission_queue)
        self.peers_changed()

    def peer_forgotten(self, peer: str) -> None:
        """Drop the peer's requests to join or for a stage. It asks again if it returns."""
        self.admission_queue.forget(peer)

    def peers_changed(self) -> None:
        """Forget the reports of unreachable members, and let the phase react to the change of peers."""
        self._continue(self._phase.peers_changed(self._slot.member_reports.forget_unreachable()))

    @on_timer(*TIMERS)
    def overdue(self, timer: str, text: str) -> None:
        """Send a heartbeat, or pass another expired timer to the phase."""
        if timer == "heartbeat":
            self._heartbeat()
        else:
            self._continue(self._phase.timeout(timer, text))

    @on_message(ResendOrder)
    def resend_order(self, sender: str, message: ResendOrder) -> None:
        """Repeat the last order for a member that has missed it, and the election's result if it needs that."""
        broadcast = self._slot.broadcast
        if message.ballot < self._context.paxos.promised and broadcast.elected is not None:
            self._context.send(sender, broadcast.elected)
        broadcast.resend(sender)

    def announce(self, decided: Decided) -> None:
        """Send a decision that a quorum has accepted to all members, and to those that the decision adds."""
        self._slot.broadcast.announce(decided)

    # Heartbeats

    def _schedule_heartbeat(self) -> None:
        self._context.timeouts.after(self._context.now, ("heartbeat",), self._context.setup.heartbeat_s, "")

    def _heartbeat(self) -> None:
        """Repeat an unanswered `Prepare` or `Accept`, or else send a heartbeat with the number of the last order.

        If `LedSlot.should_step_down`, the heartbeat tells the members so, and this participant stops leading.
        """
        context = self._context
        slot = self._slot
        self._schedule_heartbeat()
        steps_down = slot.should_step_down()
        if not steps_down and slot.broadcast.repeat():
            return
        wants_reports = slot.paused is not None or slot.planner.round.misses_workers
        slot.broadcast.heartbeat(wants_reports=wants_reports, steps_down=steps_down)
        if slot.paused is not None and context.has_quorum:
            slot.lost_stage.tell_awaited(slot.member_reports, self.admission_queue)
        if steps_down:
            why = "too few participants endorse its proposal" if slot.is_refused else self.why_paused
            context.notify(LeaderSteppedDown(context.me.name, context.step, why or context.why_no_quorum()))
            self.stop()
            self.stepped_down_at = context.now
