"""The step protocol at one participant: `handle(now, event) -> effects`. See docs/internals/step_protocol.md.

`StepProtocol` creates the parts, and `dispatcher.py` gives each event to the part that handles it. A step passes
through them in this order:

1. Plan. It is one member's turn to lead the next slot of Paxos. Its `Leader` enters the `WorkPhase`, in which the
   `Planner` gives each microbatch a route through the stages. It sends that `Plan` to each member's `PlanFollower`.
2. Compute. A `MicrobatchOrigin` reads the tokens, and sends them to stage 0. Each `StageWorker` lets its shards compute
   a pass, and sends the result on as `Forward` or `Backward`. The origin then tells the leader `MicrobatchDone`.
3. Average. Once every stage has counted every microbatch, the leader's `AveragePhase` sends `StartAveraging`. The
   `ReplicaRound` of each replica all-reduces its stage's gradient, and the member answers `ReadyToCommit`.
4. Decide. The leader compares these reports, and proposes a `Decision` that names each stage's average by its hash.
   Each voter's `PaxosAcceptor` checks it. With a quorum of votes, the leader announces it as `Decided`.
5. Apply. Each `DecisionLog` takes the decision, and calls the hook `decided` on all parts. `StageState` lets the shards
   apply the average, and `CheckpointSaver` begins a checkpoint if one is due. The hook `slot_begun` leads back to 1.

No common parameter changes before 5. So after any failure, the leader or its successor asks the members what they hold,
and returns to 1. `extension.py` says how checks of work, open runs and large meshes attach to this. With direct links,
subclasses from `direct/` replace the parts that average and that fetch a state.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.commit_record import StepProfile, Traffic
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.committee import with_founding_committee
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.consensus.proof import DecisionProofs, Signatures
from actors.steps.direct.borrower import StateBorrower
from actors.steps.direct.direct_round import DirectRound
from actors.steps.direct.handles import DirectPaths
from actors.steps.direct.lender import StateLender
from actors.steps.direct.link_keeper import LinkKeeper
from actors.steps.dispatcher import Arrange, Dispatcher
from actors.steps.extension import CoreParts, extensions_of, replacement
from actors.steps.member.absent_voters import AbsentVoters
from actors.steps.member.acceptor import PaxosAcceptor
from actors.steps.member.decision_log import DecisionLog
from actors.steps.member.departure import Departure
from actors.steps.member.details_transfer import DetailsTransfer, is_about_details
from actors.steps.member.glitches import FaultKeeper, Glitches
from actors.steps.member.interruption import Interruption
from actors.steps.member.joiner_check import JoinerCheck
from actors.steps.member.leader import Leader
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.part_failures import PartFailures
from actors.steps.member.plan_follower import PlanFollower
from actors.steps.member.proposal_check import ProposalCheck
from actors.steps.member.quorum import Quorum
from actors.steps.member.roster_transfer import RosterTransfer
from actors.steps.member.row_arrival import RowArrival
from actors.steps.member.run_stop import RunStop
from actors.steps.member.self_report import SelfReport
from actors.steps.member.setting_changes import SettingChanges
from actors.steps.member.stage_state import StageState
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.empty_stages import EmptyStages
from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.recovery.holding_record import HoldingRecord
from actors.steps.recovery.local_snapshots import LocalSnapshots
from actors.steps.recovery.pause_snapshots import PauseSnapshots
from actors.steps.recovery.provider import StateProvider
from actors.steps.recovery.weight_transfer import WeightFetcher, WeightProvider
from actors.steps.rounds.kind import RoundKinds
from actors.steps.rounds.led_slot import Pause
from actors.steps.rounds.phases import LeaderPhase
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.sender_rules import order_rule
from actors.steps.shared.effects import Effect, Failed, SaveAcceptorState
from actors.steps.shared.events import Event, Received
from actors.steps.shared.part import Part
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.stage_assignment import first_assignments
from actors.steps.shared.step_state import FollowedPlan, StepContext, ThisProcess
from actors.steps.shared.timers import AdaptiveTimeouts

NO_DECISION = Decision(-1, -1, (), -1)
"""What a process starts with that does not know the run's state: any decision is newer."""


class StepProtocol:
    """One participant's side of the agreement on steps, as a state machine without sockets, clocks or torch.

    `StepDriver` drives it in a run, and the simulator in virtual time. The caller has four duties:

    1. Call `handle` for one event at a time, with a time that never goes back.
    2. Carry out the returned effects in their order. `SaveAcceptorState` comes first, and has to be on the disk before
       a vote that follows it is sent; otherwise a restarted voter could vote twice.
    3. Answer each effect with the event that its docstring names.
    4. Send a `Tick` when `next_deadline` has come.

    A message that is stale, or that its sender may not send, is counted and ignored. The end of the run is an effect
    (`Finished`, `Failed` or `Departed`). So an exception from `handle` is a bug, after which the object must not be
    used.

    Args:
        setup: what the protocol needs of the run config.
        me: this process.
        members: the voters of view 0, when the run begins; empty for a process that joins a run under way.
        traffic: returns the bytes that were sent since it was last called.
        signatures: signs the votes of this participant, and checks those of others.
        owner_signed: whether the run's owner has signed a removal of voters.
        memory: bytes that this machine has for a stage, 0 where it is not known.
        vote: the Paxos acceptor state that an earlier process had on disk. `me` has its generation, or a later one if
            that state is a copy, such as a restored backup.
        spare: whether this participant follows a stage without working, as long as others work.
        arrange: see `Dispatcher`.
        profile: returns what this participant has spent its time on since it was last called.
        is_owners: whether the run's owner has signed these bytes with this signature.
    """

    def __init__(
        self,
        setup: StepSetup,
        me: Voter,
        members: tuple[Voter, ...],
        traffic: Callable[[], Traffic],
        signatures: Signatures,
        now: float = 0.0,
        owner_signed: Callable[[RemoveVoters], bool] = lambda message: False,
        memory: int = 0,
        vote: AcceptorState | None = None,
        spare: bool = False,
        arrange: Arrange = lambda parts: None,
        profile: Callable[[], StepProfile] = StepProfile,
        is_owners: Callable[[bytes, bytes], bool] = lambda body, signature: False,
    ) -> None:
        process = ThisProcess(memory, spare)
        if vote is not None:
            process.restart_count = vote.restart_count + 1
            process.has_copied_vote = vote.generation < me.generation
        proofs = DecisionProofs(setup.run_id, signatures, owner_signed, setup.config_hash)
        self._context = context = _begin(setup, me, members, vote, process, proofs, now)
        context.is_owners = is_owners
        self._seen: object = None
        """What `_acceptor_state_to_save` has last examined, so that it can return early if nothing has changed."""
        self._kept_vote: object = None
        """The acceptor state that was last saved."""
        self._kept_view: object = None
        """What identified the view when it was saved."""

        extensions = extensions_of(context)
        kinds = RoundKinds(context, [kind for extension in extensions for kind in extension.round_kinds])

        # Saving states, and transferring them.
        weights = WeightFetcher(context)
        saver = CheckpointSaver(context)
        provider = StateProvider(context)
        links = LinkKeeper(context) if setup.has_direct_links else None
        fetcher = StateFetcher(context, weights) if links is None else StateBorrower(context, weights, links)

        # Computing and averaging.
        origin = MicrobatchOrigin(context)
        self._worker = worker = StageWorker(context, kinds)
        direct_parts: tuple[Part, ...] = ()
        if links is None:
            averaging = ReplicaRound(context, provider.forget_last, kinds)
        else:
            context.paths = paths = DirectPaths(context, links)
            averaging = DirectRound(context, provider, kinds, links, paths)
            direct_parts = (links, paths, StateLender(context, links))
        self._averaging = averaging

        # Leading, following and voting.
        self._quorum = quorum = Quorum(context)
        self._leader = leader = Leader(context, saver, kinds)
        election = LeaderElection(context, leader, quorum)
        report_class = replacement(extension.self_report for extension in extensions) or SelfReport
        report = report_class(context, worker, lambda: averaging.progress)
        pauses = PauseSnapshots(context)
        make_departure = replacement(extension.departure for extension in extensions)
        departure = make_departure(report, pauses) if make_departure else Departure(context, report)
        decisions = DecisionLog(context, leader, departure)
        follower = PlanFollower(context, worker, origin, averaging, report, election, traffic, profile)
        if isinstance(averaging, DirectRound):
            averaging.on_complete = follower.report_average
            averaging.on_progress = follower.report_progress
        stage_state = StageState(context, worker, averaging, provider, fetcher, report)
        check = ProposalCheck(context, leader.admission_queue)
        acceptor = PaxosAcceptor(context, election, report, check)
        joiner_check = JoinerCheck(context, leader, election)
        stop_class = replacement(extension.run_stop for extension in extensions) or RunStop
        stop = stop_class(context, saver, leader)

        # Only a member that is expected back saves its state when its machine is taken away.
        interruption_parts: tuple[Part, ...] = ()
        if make_interruption := replacement(extension.interruption for extension in extensions):
            interruption_parts = (pauses, make_interruption(pauses, worker.queue, saver))
        elif setup.sites_return:
            interruption_parts = (pauses, Interruption(context, pauses, worker.queue))

        core = CoreParts(worker, averaging, leader, election, quorum, report, signatures)
        # Every part sees each hook. `ORDER` in dispatcher.py has the pairs whose order matters.
        parts = (
            RosterTransfer(context),
            DetailsTransfer(context),
            quorum,
            saver,
            decisions,
            leader,
            election,
            report,
            worker,
            origin,
            follower,
            stage_state,
            averaging,
            LocalSnapshots(context),
            fetcher,
            provider,
            departure,
            acceptor,
            joiner_check,
            AbsentVoters(context),
            FaultKeeper(context, leader.may_return),
            *(part for extension in extensions for part in extension.parts(core)),
            stop,
            PartFailures(context, saver, stop),
            weights,
            WeightProvider(context),
            HoldingRecord(context),
            EmptyStages(context),
            Glitches(context, averaging, report, leader, stop),
            SettingChanges(context, leader),
            RowArrival(context, leader, origin),
            *interruption_parts,
            *direct_parts,
            *(part for extension in extensions for part in extension.last_parts(core)),
        )
        self._parts = parts
        rule = order_rule(lambda order: kinds.current.fits(order))
        self._dispatcher = Dispatcher(context, parts, arrange, {StartAveraging: rule})
        decisions.begin()

    # What other packages read

    @property
    def context(self) -> StepContext:
        """What the parts share."""
        return self._context

    def part[P: Part](self, kind: type[P]) -> P:
        """Return the one part of this class, so that an extension can read what its own part knows."""
        (only,) = (part for part in self._parts if isinstance(part, kind))
        return only

    @property
    def finished(self) -> bool:
        """Whether the closing decision is known here."""
        return self._context.finished

    @property
    def step(self) -> int:
        """The number of the current step. Within a round of local steps (DiLoCo), each inner step counts."""
        context = self._context
        planned = (context.plan.first_index or 0) // context.setup.num_microbatches
        return max(0, context.step) + max(planned, len(context.plan.losses) - 1)

    @property
    def commit(self) -> int:
        """Commit of the parameters held; -1 for none."""
        return self._context.held.commit

    @property
    def failed(self) -> str:
        """Why the run ended here; empty while it has not."""
        return self._context.failed

    @property
    def why_paused(self) -> str:
        """Why nothing can be decided, as far as is known here; empty while steps continue."""
        return self._quorum.why_missing or self._leader.why_paused

    @property
    def pause(self) -> Pause | None:
        """Why this process does not continue as the leader; None if it does, or does not lead."""
        return self._leader.pause

    @property
    def paused(self) -> bool:
        """Whether nothing can be decided from here."""
        return bool(self.why_paused)

    @property
    def started(self) -> bool:
        """Whether the run has begun: its members have decided the first view."""
        return self._context.view.number > 0

    @property
    def is_voter(self) -> bool:
        """Whether this process has a vote."""
        return self._context.paxos.is_voter

    @property
    def is_admitted(self) -> bool:
        """Whether this process is a member, with or without a vote."""
        return self._context.paxos.is_admitted

    @property
    def is_leader(self) -> bool:
        """Whether this process leads the step, as far as it knows."""
        return self.is_voter and self._context.leader.peer_id == self._context.me.peer_id

    @property
    def leader_phase(self) -> LeaderPhase:
        """What this process does as the leader; `IDLE` while it does not lead."""
        return self._leader.phase

    @property
    def averaging_order(self) -> StartAveraging | None:
        """The order by which this participant averages now, if it does."""
        return self._averaging.order

    @property
    def stage(self) -> int:
        """The stage that this process serves; -1 for none."""
        return self._context.me.stage

    @property
    def tokens_per_s(self) -> float:
        """Measured speed of this participant's shards."""
        return self._worker.tokens_per_s

    def next_deadline(self) -> float | None:
        """When the next `Tick` is due."""
        return self._context.timeouts.next_deadline()

    # Events

    def handle(self, now: float, event: Event) -> list[Effect]:
        """Handle an event; return the effects in the order in which they must be carried out."""
        context = self._context
        context.now = now
        if type(event) is Received:
            # A large mesh tracks which links carry messages.
            context.mesh.received(event.peer, event.message)
        if context.failed and is_about_details(event):  # the report of a stopped run is completed, too
            context.out = []
            self._dispatcher.handle(event)
            return context.out
        if not context.failed:
            self._dispatcher.handle(event)
        effects = context.out
        context.out = []
        if context.failed:  # nothing that followed on the failure matters
            failed_at = next((count for count, effect in enumerate(effects, 1) if isinstance(effect, Failed)), None)
            del effects[failed_at:]
            context.timeouts.clear()
        # A vote has to be on the disk before the message with it leaves.
        effects[:0] = self._acceptor_state_to_save()
        # In a large run, replace the large parts of decisions by hashes, and put messages into envelopes.
        self._dispatcher.thin_messages.thin(effects)
        return context.mesh.wrap(effects)

    def _acceptor_state_to_save(self) -> list[Effect]:
        """If this event led to a promise or a vote, save it before its message is sent.

        A new view is saved at once, too: voters that all forgot a view would wait for the one before.
        For a member without a vote, a view counts as new only if the committee, its own `Voter` record, its snapshots,
        the newest checkpoint or the timeline has changed.
        """
        context = self._context
        paxos = self._context.paxos
        seen = (paxos.decision, paxos.view, paxos.promised, context.saved.snapshots, context.saved.newest_checkpoint)
        if seen == self._seen and not paxos.unsaved:  # as after nearly all events
            return []
        self._seen = seen
        view: object = paxos.view.number
        if not paxos.is_voter:
            saved = (context.saved.snapshots, context.saved.newest_checkpoint, context.timeline)
            view = (paxos.view.committee, paxos.view.member(context.me.peer_id), saved)
        current = paxos.unsaved_state
        new_view = self._kept_view != view
        if current is None:
            return []
        must_save = paxos.unsaved or (current != self._kept_vote and (new_view or paxos.has_promised))
        if not must_save:
            return []
        self._kept_vote = current
        self._kept_view = view
        paxos.unsaved = False
        state = paxos.acceptor_state(self._context.process.restart_count)
        proofs = self._context.proofs
        proven = replace(state, removals=proofs.removals, proof=proofs.newest, view_changes=proofs.view_changes)
        return [SaveAcceptorState(proven)]


def _begin(
    setup: StepSetup,
    me: Voter,
    members: tuple[Voter, ...],
    vote: AcceptorState | None,
    process: ThisProcess,
    proofs: DecisionProofs,
    now: float,
) -> StepContext:
    """Return the context with which a process begins.

    A restarted process continues from the decision in its saved `vote`. A founder of a new run begins with view 0, made
    from `members`. A joiner has neither, and begins with `NO_DECISION`.
    """
    founders = with_founding_committee(CommittedView.first(members), setup.consensus.liars)
    first = Decision(
        0,
        0,
        founders.members,
        setup.first_commit,
        assignments=first_assignments(members),
        liars=setup.consensus.liars,
        committee=founders.committee,
        reserved=setup.layout.reserved,
    )
    decision = first if members else NO_DECISION
    decision = vote.decision if vote is not None else decision
    context = StepContext(
        setup.steered(decision.changes),
        me,
        PaxosInstance(me.peer_id, me.generation, decision),
        proofs,
        AdaptiveTimeouts(setup.min_timeout_s),
        process=process,
        plan=FollowedPlan((decision.slot + 1, 0, 0)),
        now=now,
    )
    if vote is not None:
        context.paxos.restore(vote)
        proofs.newest = vote.proof
        proofs.view_changes = vote.view_changes
        proofs.removals = vote.removals
    context.peers.reachable.add(me.peer_id)
    context.times.decided_at = now
    return context
