"""The state that a leader keeps while it leads one slot, and the way in which it sends its orders.

`LedSlot` is shared by the leader's phases (`phases.py`). It has the members' reports, the planner, the averages, and
the reason for a pause. It also excludes members from the step, and decides when the leader should step down.
`LeaderBroadcast` sends the *orders* (`Prepare`, `Plan`, `StartAveraging`, `Accept`), and repeats the last one for
members that have missed it. A *cut* order has only its receiver's part; see `cut_orders.py`.

In a large run only a *committee* votes. `Accept` then goes only to the committee. So does `Prepare`, until a quorum has
promised; it is then sent to all members with these promises, the *mandate*. If voters may lie (`view.tolerated`), the
leader signs its proposal, and a quorum has to *endorse* it before anybody accepts it.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import ClassVar

from actors.run_events.leadership import StepPaused, StepResumed
from actors.run_events.planning import MemberExcluded
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import Heartbeat, Plan, StartAveraging
from actors.steps.consensus.messages import Accept, Decided, Prepare
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.recovery.lost_stage import leaves_rollback_to_others
from actors.steps.recovery.lost_stage_choice import lost_stage_watch
from actors.steps.recovery.view_change import awaits_save, next_view
from actors.steps.rounds.averages import RoundAverages
from actors.steps.rounds.cut_orders import cut_averaging, cut_plan
from actors.steps.rounds.disruptions import Disruptions
from actors.steps.rounds.planner import RoundPlanner
from actors.steps.shared.faults import Fault
from actors.steps.shared.step_state import StepContext

MAX_ORDERS = 1 << 32
"""The most orders of one process in one slot."""
STEP_DOWN_HEARTBEATS = 4
"""A leader that is stuck for this many heartbeats steps down, if another member may do better."""


class LeaderBroadcast:
    """What a leader sends to all members in one slot: numbered orders, each replacing the last, and heartbeats."""

    def __init__(self, context: StepContext, *, voters_get_whole_plans: bool = False) -> None:
        self._context = context
        self._voters_get_whole_plans = voters_get_whole_plans
        self._first = context.process.restart_count * MAX_ORDERS
        """All orders have higher numbers, as an earlier process of this generation may have used the same ballot."""
        self.number = self._first
        """Number of the last order."""
        self.order: Plan | StartAveraging | Accept | Prepare | None = None
        self._part: Callable[[Voter], Plan | StartAveraging] | None = None
        """Cuts the last order for a member."""
        self._spread_at = -math.inf
        """When an order or a heartbeat last went to all."""
        self.averages: dict[str, SignedSum] = {}
        """If voters may lie: replica -> its signature of the average that the proposed commit names."""
        self.elected: Prepare | None = None
        """The `Prepare` with the promises of a committee's quorum, once they are here."""
        self.answered: set[str] = set()
        """Members that have answered `Prepare`."""

    def next(self) -> int:
        """Return the number of the next order."""
        self.number += 1
        return self.number

    def send_order(self, order: Plan | StartAveraging | Accept | Prepare) -> None:
        """Send an order to all members that it concerns."""
        self.order = order
        context = self._context
        self._part = None
        if self._is_for_voters(order):
            context.send_voters(order)
            return
        self._spread_at = context.now
        if context.cuts_orders and isinstance(order, Plan | StartAveraging):
            self._part = (
                cut_plan(context.view, order)
                if isinstance(order, Plan)
                else cut_averaging(context.view, order, context.decision.contributors)
            )
            for member in context.view.members:
                if member.peer_id in context.peers.reachable:
                    self._send_to(member)
        else:
            context.send_members(order)

    def _send_to(self, member: Voter) -> None:
        """Send a member its part of the last order. The leader keeps the whole."""
        is_whole = member.peer_id == self._context.me.peer_id
        if isinstance(self.order, Plan) and self._voters_get_whole_plans:
            is_whole = self._context.view.has_vote(member.peer_id)
        self._context.send(member.peer_id, self.order if self._part is None or is_whole else self._part(member))

    def _is_for_voters(self, order: object) -> bool:
        """Whether an order goes only to the committee: an `Accept`, or a `Prepare` that has yet to win its quorum."""
        paxos = self._context.paxos
        if isinstance(order, Prepare):
            return order.mandate is None and paxos.needs_mandate(order.ballot)
        return isinstance(order, Accept) and bool(paxos.view.committee)

    def announce_election(self) -> None:
        """After a quorum has promised, show that to the members without a vote if needed, and ask for their reports."""
        context = self._context
        proposer = self._context.paxos.proposer
        if proposer is not None and isinstance(self.order, Prepare) and self._is_for_voters(self.order):
            signatures = {peer: promise.signature for peer, promise in proposer.promises.items()}
            self.elected = replace(self.order, mandate=context.proofs.prove(context.view, proposer.ballot, signatures))
            self.send_order(self.elected)

    def ask_for_votes(self, decision: Decision) -> None:
        """Propose a decision to the voters, or what may have been decided before. If voters may lie, it is signed."""
        context = self._context
        order = context.paxos.propose(decision)
        if context.view.tolerated:
            signed = context.proofs.propose(order.slot, order.ballot, order.decision)
            order = replace(order, signed=signed, averages={} if order.endorsement else self.averages)
        self.send_order(order)

    def resend(self, peer: str) -> None:
        """Send the last order again to a member that has missed it."""
        if isinstance(self.order, Plan | StartAveraging) and (member := self._context.view.member(peer)) is not None:
            self._send_to(member)

    def welcome(self, peer: str) -> None:
        """Send the last order to a member that can be reached again."""
        view = self._context.view
        if self.order is None or (member := view.member(peer)) is None:
            return
        if view.has_vote(peer) or not self._is_for_voters(self.order):
            self._send_to(member)

    def repeat(self) -> bool:
        """Repeat `Prepare` or `Accept`, which need answers; returns whether the last order was one of them."""
        if not isinstance(self.order, Prepare | Accept):
            return False
        context = self._context
        context.send_voters(self.order)
        # Members outside the committee get neither order again. They need a heartbeat to keep following this leader,
        # and those that have not answered its mandate get that once more.
        is_candidate = isinstance(self.order, Prepare) and self._is_for_voters(self.order)
        if context.view.committee and not is_candidate:
            context.send_members(Heartbeat(self.order.slot, self.order.ballot, 0, wants_reports=False))
            waiting = context.view.peers & context.peers.reachable - self.answered
            if isinstance(self.order, Prepare):
                for peer in sorted(waiting):
                    if not context.view.has_vote(peer):
                        context.send(peer, self.order)
        return True

    def heartbeat(self, *, wants_reports: bool, steps_down: bool) -> None:
        """Send a heartbeat with the number of the last order."""
        context = self._context
        paxos = self._context.paxos
        number = self.number if self.number > self._first else 0
        heartbeat = Heartbeat(paxos.slot, paxos.promised, number, wants_reports, steps_down)
        # In a large mesh, a message to all is costly, so only the voters get a heartbeat that follows one closely.
        if context.now < self._spread_at + context.mesh.rules.broadcast_gap * context.setup.heartbeat_s:
            context.send_voters(heartbeat)
        else:
            self._spread_at = context.now
            context.send_members(heartbeat)

    def poll(self, peers: Iterable[str]) -> None:
        """Ask some members for their reports."""
        paxos = self._context.paxos
        for peer in peers:
            self._context.send(peer, Heartbeat(paxos.slot, paxos.promised, 0, wants_reports=True))

    def announce(self, decided: Decided) -> None:
        """Send a decision to all members, and to those that it adds."""
        context = self._context
        before = context.view.peers
        after = decided.decision.view.peers
        others = context.peers.reachable - {context.me.peer_id}
        if context.setup.is_supervised and decided.decision.record is None:
            after |= others & decided.decision.assignments.keys()  # joiners would ask only after a heartbeat
        for address in context.mesh.decision_addresses(before, after, others):
            context.send(address, decided)


class PauseReason(enum.Enum):
    """Why a leader does not continue."""

    STARTING = "starting"
    """Members build their stages before the first step. This is no fault, and is not reported."""
    STOPPING = "stopping"
    """A user stops the run, and its last checkpoint is written. This is no fault either."""
    SWITCHING_OFF = "switching off"
    """A member of a hosted run saves its state before it goes."""
    SAVING = "saving"
    """The run writes a checkpoint before it tries a step again that has raised an exception, or before a stage's last
    replica goes with its node."""
    AWAITING_ROWS = "awaiting rows"
    """A live source works on the step's rows. Its driver has the deadline."""
    TOO_FEW_PROMISES = "too few promises"
    NO_QUORUM = "no quorum"
    STAGE_MISSING = "stage missing"
    """No reachable member holds the parameters of some stage."""
    OWN_LINK = "own link"
    """Nearly all contributors have fallen silent at once, so the leader's own link is the likely cause."""
    NO_CARD = "no GPU"
    """A stage of an open run has only members that keep its state on a CPU, and is too large to compute there."""
    NO_CORPUS = "no corpus"
    NO_ROUTE = "no route"
    """Activations cannot pass through all stages, as members cannot reach each other."""

    @property
    def is_fault(self) -> bool:
        """Whether users hear of it as a pause."""
        saving = PauseReason.STOPPING, PauseReason.SWITCHING_OFF, PauseReason.SAVING
        return self not in (PauseReason.STARTING, PauseReason.AWAITING_ROWS, *saving)


@dataclass(frozen=True)
class Pause:
    """Why the leader does not continue, for programs and for users."""

    reason: PauseReason
    detail: str = ""


class LedSlot:
    """One slot that this participant leads.

    Args:
        context: shared state.
        admission_queue: who asks for a vote, for a stage, or to leave.
        member_reports: who works in this slot, and what they have counted.
    """

    voters_get_whole_plans: ClassVar[bool] = False

    def __init__(
        self,
        context: StepContext,
        admission_queue: AdmissionQueue,
        member_reports: MemberReports,
        planner: RoundPlanner,
        averaging: RoundAverages,
    ) -> None:
        self.context = context
        self.admission_queue = admission_queue
        self.member_reports = member_reports
        self.planner = planner
        self.averaging = averaging
        self.broadcast = LeaderBroadcast(context, voters_get_whole_plans=self.voters_get_whole_plans)
        self.lost_stage = lost_stage_watch(context)
        self.paused: Pause | None = None
        self.proposal: Decision | None = None
        """The decision to vote on."""
        self.saving_ends_by = math.inf
        """When `saves_for_leaver` ends, if the store fails and the node is still there."""
        self.has_worked = False
        """Whether the leader has got as far as to know what members hold."""
        self._stuck_heartbeats = self._unendorsed_heartbeats = 0
        self.disruptions = Disruptions(context, self.member_reports, self._exclude_disruptor)

    def pause(self, reason: PauseReason, detail: str = "", *, silent: bool = False) -> None:
        """Stop planning; reported if the reason is a new one."""
        context = self.context
        pause = Pause(reason, detail)
        if pause != self.paused and not silent:
            context.notify(StepPaused(context.step, reason.value, detail))
        self.paused = pause
        context.timeouts.cancel(("done",))
        context.timeouts.cancel(("straggler",))

    def resume(self) -> None:
        """Continue, with a new plan."""
        if self.paused is None:
            return
        if self.paused.reason.is_fault:
            self.context.notify(StepResumed(self.context.step))
        self.paused = None
        self.planner.planned = False

    @property
    def halts(self) -> bool:
        """Whether the run is being stopped, and makes no further commit.

        The complete steps of a round of local steps are committed first, unless time is up or the stages cannot work.
        """
        context = self.context
        reports = self.member_reports
        if not context.peers.stopping:
            return False
        has_halted = self.paused is not None and self.paused.reason is PauseReason.STOPPING
        if has_halted or not self.planner.round.losses or context.now >= context.times.round_ends_by:
            return True
        return bool(reports.missing_stages()) or not (reports.origins() and reports.has_route)

    @property
    def saves_for_leaver(self) -> bool:
        """Whether the step is given up to save the run, because a stage's last replica is about to lose its node.

        The complete steps of a round of local steps are committed first.
        """
        context = self.context
        if not awaits_save(context, self.admission_queue, self.member_reports) or self.planner.round.losses:
            return False
        return context.now < self.saving_ends_by

    @property
    def is_spent(self) -> bool:
        """Whether work on this step has begun, so that a member which left or moved now would take some of it along."""
        if self.paused is not None and self.context.absence.drops_paused_work:
            return False
        return self.planner.planned or bool(self.member_reports.counted.ever_counted)

    @property
    def without_work(self) -> set[str]:
        """The contributors that get no microbatches for now, and so do not carry their stage."""
        return self.context.faults.suspended & self.context.decision.contributors & self.context.view.peers

    def exclude(self, peer: str, why: str, fault: Fault = Fault.EXCLUDED) -> None:
        """Leave a member out of this step, and enter that as its fault. What it counted is computed again by others."""
        self.member_reports.exclude(peer)
        self._notify_excluded(peer, why)
        self.context.trust.enter_fault(peer, fault, why)

    def _exclude_disruptor(self, peer: str, why: str) -> None:
        self.exclude(peer, why, Fault.DISRUPTS)
        self.exclude_unreachable()  # those that only it had called unreachable take part again

    def exclude_unreachable(self) -> set[str]:
        """Leave out replicas that others cannot reach; returns those that took part until now."""
        excluded = self.member_reports.exclude_unreachable()
        reachability = self.member_reports.reachability
        self.broadcast.poll(reachability.take_questions())
        for peer in sorted(excluded):
            if other := reachability.giving_way.get(peer):
                self._notify_excluded(peer, f"it cannot reach {self.context.name(other)}, and nobody else says so")
            else:
                self._notify_excluded(peer, "it cannot reach others that it needs")
        return excluded

    def review_exclusions(self) -> None:
        """Leave out those that others cannot reach, and plan again if that changes who works."""
        before = set(self.member_reports.disconnected)
        self.exclude_unreachable()
        self.planner.planned &= before == self.member_reports.disconnected

    def _notify_excluded(self, peer: str, why: str) -> None:
        context = self.context
        context.notify(MemberExcluded(context.step, context.named(peer), why))

    def propose_view_change(self, *, averaging: bool) -> bool:
        """Make a change of view or stages the slot's proposal if one is due, and return whether it is."""
        context = self.context
        if self._commits_first():
            return False
        change = next_view(
            context,
            self.admission_queue,
            self.member_reports,
            idle=not averaging,
            spent=self.is_spent,
            without_work=self.without_work,
        )
        for peer, denial in change.denied.items():
            self.admission_queue.deny(peer, denial)
        if change.decision is None:
            return False
        for event in change.events:
            context.notify(event)
        self.proposal = change.decision
        return True

    def _commits_first(self) -> bool:
        """Whether this leader puts off changes of view until the next slot, and commits the step first.

        That applies to a leader that has replaced another one, if voters may lie. A liar can tell each leader something
        that no voter knows, for example that it leaves, so the voters may have refused that very change before. A
        change is not put off if it removes a proven liar, or if the step cannot be computed without it.
        """
        context = self.context
        reports = self.member_reports
        if not context.view.tolerated or context.view.number == 0 or context.paxos.promised == 0:
            return False
        has_liar = bool(context.checks.evidence) or any(context.view.member(peer) for peer in context.proven_liars)
        return not has_liar and not reports.missing_stages() and bool(reports.origins()) and reports.has_route

    @property
    def is_refused(self) -> bool:
        """Whether no quorum has endorsed the proposal in time. Each later ballot has longer, as links may be slow."""
        context = self.context
        return self._unendorsed_heartbeats >= STEP_DOWN_HEARTBEATS + context.view.turns(context.paxos.promised)

    def should_step_down(self) -> bool:
        """Whether another member should try to lead. `Leader` asks with every heartbeat.

        That is so if voters refuse this leader's proposal, since a ballot cannot have a second one. It is also so after
        `STEP_DOWN_HEARTBEATS` of a pause or without a quorum, if another leader may do better: it has the checkpoint
        store that a rollback needs, it reaches a member that this leader misses, or `_needs_a_voter_ahead`.
        """
        context = self.context
        proposer = self.context.paxos.proposer
        may_be_refused = context.view.tolerated and context.has_quorum
        if may_be_refused and proposer and proposer.proposal and not proposer.endorsement:
            self._unendorsed_heartbeats += 1
            if self.is_refused:
                return True
        paused = self.paused is not None and self.paused.reason.is_fault
        if self.paused is not None and self.paused.reason is PauseReason.OWN_LINK:
            paused = False  # a successor would not know the cause, and would remove all silent contributors
        stuck = paused or not context.has_quorum
        self._stuck_heartbeats = self._stuck_heartbeats + 1 if stuck else 0
        if self._stuck_heartbeats < STEP_DOWN_HEARTBEATS:
            return False
        missing = self.member_reports.missing_stages() if context.has_quorum else ()
        if (missing and leaves_rollback_to_others(context)) or self._needs_a_voter_ahead():
            return True
        return bool(self.member_reports.reached_by_others(missing or range(context.setup.stages)))

    def _needs_a_voter_ahead(self) -> bool:
        """Whether the pause may be for a voter that has promised a higher ballot, as a leader does after a restart.

        That voter can never follow this leader, so the other members have to move on to a higher ballot. A liar gains
        nothing by claiming such a promise: a missing stage already waits for each reachable replica that does not
        report, and an election counts here only if it lacks a quorum without that vote.
        """
        context = self.context
        reports = self.member_reports
        if self.paused is None:
            return False
        ahead = (context.paxos.voters_ahead & context.peers.reachable) - reports.reports.keys()
        if not self.has_worked:
            return bool(ahead) and context.has_quorum and not context.paxos.has_quorum_of_promises
        if self.paused.reason is PauseReason.STAGE_MISSING:
            missing = reports.missing_stages()
            return any(member.peer_id in ahead and member.stage in missing for member in context.view.members)
        return bool(ahead) and self.paused.reason in (PauseReason.NO_CORPUS, PauseReason.NO_ROUTE)
