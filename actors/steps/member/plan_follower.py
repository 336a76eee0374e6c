"""A member's side of a step: follows the leader's orders to compute and to average, and answers `ReadyToCommit`.

One step, as this part sees it:

    Plan ─> the stage computes ─> StartAveraging ─> GradientExported ─> GradientSlice ... ─> ReadyToCommit

Whenever the member holds something else than an order assumes, it sends its `SelfReport` instead, and the leader plans
again. Normally a new order ends the average under way. In a large mesh with local steps, an order names `attempts`:
such an average is *resumable*, and goes on through later orders (`pipeline/stage_attempts.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import StepProfile, Traffic
from actors.steps.consensus.leader_messages import (
    Heartbeat,
    Plan,
    ReadyToCommit,
    ReportUpdate,
    ResendOrder,
    StartAveraging,
)
from actors.steps.consensus.messages import BallotRejected
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.room import COUNTED
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.member.leader_election import LeaderElection
from actors.steps.member.self_report import SelfReport
from actors.steps.pipeline.microbatch_origin import MicrobatchOrigin
from actors.steps.rounds.cut_orders import routes_of, with_group, workers_of
from actors.steps.rounds.part_rules import CompletedAverage
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.rounds.signed_averages import sign_average, statement_of
from actors.steps.rounds.stage_worker import StageWorker
from actors.steps.shared.events import GradientExported, OffloadDone, Resumed
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_message
from actors.steps.shared.shard_jobs import Tensors
from actors.steps.shared.step_state import StepContext

Order = Plan | StartAveraging | Heartbeat


class PlanFollower(Part):
    """Passes the leader's orders to the parts of this member that carry them out.

    A `Plan` goes to the `StageWorker` and the `MicrobatchOrigin`, and `StartAveraging` to the `ReplicaRound`. Orders
    are numbered by slot, ballot and number, and each replaces those before it. A member that missed one asks for it
    when the next heartbeat names it.

    Args:
        context: shared state; `context.plan` is written here.
        worker: serves this participant's stage.
        origin: drives microbatches.
        averaging: rounds of this stage.
        self_report: tells the leader what does not fit its orders.
        election: waits for the leader's next message.
        traffic: returns the bytes that were sent since it was last called.
        profile: returns what this participant has spent its time on since it was last called.
    """

    def __init__(
        self,
        context: StepContext,
        worker: StageWorker,
        origin: MicrobatchOrigin,
        averaging: ReplicaRound,
        self_report: SelfReport,
        election: LeaderElection,
        traffic: Callable[[], Traffic],
        profile: Callable[[], StepProfile] = StepProfile,
    ) -> None:
        super().__init__(context)
        self._worker = worker
        self._origin = origin
        self._averaging = averaging
        self._self_report = self_report
        self._election = election
        self._traffic = traffic
        self._profile = profile
        self._ready: ReadyToCommit | None = None
        """The last report that an average is ready, kept so that it can be repeated."""
        self._group: frozenset[str] = frozenset()
        """The replicas of a resumable average. If one is lost, the leader has to hear how far that has got."""
        self._heartbeats = 0
        """How many heartbeats since `_ready` was sent show that the leader is still at the same order."""

    def shards_lost(self) -> None:
        """Stop repeating `ReadyToCommit`, since the shards that would apply its average are gone."""
        self._ready = None

    def decided(self, change: DecisionChange) -> None:
        """Bring the plan up to date with a decision.

        Until the leader's first plan, the members that averaged the commit (`holders`) are the next step's workers.
        """
        plan = self._context.plan
        plan.last_order = (self._context.paxos.slot, 0, 0)
        if change.ends_work:
            self._group = frozenset()
            plan.last_plan = (0, 0, 0)
            plan.routes = {}
            plan.losses = ()
            plan.validated = ()
            plan.first = -1
            plan.validates = False
            plan.flow = None
            expected = () if change.rolled_back else self._context.without_idle_spares(change.decision.holders)
            plan.workers = frozenset(expected)
        if change.restarts_step:  # what is still on its way belongs to earlier plans
            plan.last_plan = plan.last_order

    @on_message(Plan, StartAveraging, Heartbeat)
    def receive(self, peer: str, order: Order) -> None:
        """Follow an order if its sender leads the slot."""
        context = self._context
        paxos = self._context.paxos
        if paxos.accepts_order(peer, order.ballot):
            self._election.watch()
            self.follow(peer, order)
            return
        context.ignore("an order from a participant that does not lead")
        # A member without a vote may have missed an election, so it asks the new leader for the proof.
        if context.view.is_outside_committee(context.me.peer_id):
            if order.ballot > paxos.promised and paxos.is_admitted:  # the leader answers with its mandate
                context.send(peer, ResendOrder(paxos.slot, paxos.promised))
        elif (
            context.view.tolerated and order.ballot < paxos.promised
        ):  # if voters may lie, a replaced leader does not believe its successor, so each voter tells it
            context.send(peer, BallotRejected(paxos.slot, paxos.promised))

    def follow(self, peer: str, order: Order) -> None:
        """Follow an order of the leader."""
        context = self._context
        number = (order.slot, order.ballot, order.number)
        if isinstance(order, Heartbeat):
            if order.steps_down and context.paxos.is_voter:
                self._election.replace_leader()
                return
            if number > context.plan.last_order and order.number > 0:
                context.send(peer, ResendOrder(order.slot, order.ballot))
            elif order.wants_reports or self._misjudged():
                self._self_report.send()
            self._repeat_ready(peer, number)
            return
        if number <= context.plan.last_order or order.step != context.step:
            return
        context.plan.last_order = number
        self._averaging.interrupt()
        self._worker.resume()
        if isinstance(order, Plan):
            self._plan(order)
            return
        if order.validated and context.is_local(context.step):
            context.plan.validated = order.validated[: context.setup.most_validations]
        order = with_group(context.view, context.me.stage, order)
        if context.ready and context.me.peer_id in order.groups.get(context.me.stage, ()):
            self._average(order)
        else:
            self._averaging.stop()

    def _repeat_ready(self, leader: str, order: tuple[int, int, int]) -> None:
        """Report an average again after 2, 4, 8, ... heartbeats: the report may have been lost with a link."""
        ready = self._ready
        if ready is not None and order == (ready.slot, ready.ballot, ready.number):
            self._heartbeats += 1
            if self._heartbeats > 1 and self._heartbeats.bit_count() == 1:
                self._context.send(leader, ready)

    def _misjudged(self) -> bool:
        """Whether the leader counts on this participant although it cannot work, or does not although it can."""
        context = self._context
        if context.me.peer_id in context.plan.workers:
            return not context.ready and context.held.applying is None
        return context.ready

    def _plan(self, plan: Plan) -> None:
        """Adopt a plan's routes, discard this member's work if the plan says so, and start what is planned."""
        context = self._context
        context.plan.workers = workers_of(context.view, plan)
        context.plan.interrupted = (context.plan.interrupted - context.peers.reachable) & context.plan.workers
        context.adopt_plan(context.plan.last_order, routes_of(plan, context.setup.stages))
        context.everyone.plan_adopted()
        kind = self._worker.kinds.current
        if kind.ends_averages(plan):
            self._averaging.abandon()
        if plan.opens_round:
            self._worker.watch.round_opened(context.plan.last_order)
        # Take the leader's word on slow links and workers only if no voter may lie. Otherwise a lying leader could
        # route all later microbatches past the other replicas of its stage.
        if not context.view.tolerated:
            context.speeds.slow_links = plan.slow_links
            self._worker.slowed_to(plan.slow_workers.get(context.me.peer_id, 0.0))
        if context.me.peer_id in plan.reset:
            self._worker.reset()
            self._self_report.send()
        elif self._misjudged() or kind.wants_report(self._group):
            self._group = frozenset()
            self._self_report.send()
        self._election.planned()
        self._worker.follow_plan()
        self._origin.follow_plan()

    def _average(self, order: StartAveraging) -> None:
        """Begin to average if this member has counted exactly what the order says. Else report what it has."""
        context = self._context
        self._worker.before_average(order.work.get(context.me.peer_id, ()))
        # The closing step has no gradient to average.
        if context.step >= context.last_step:
            self.send_prepared(order, "", 0.0)
        elif set(order.work.get(context.me.peer_id, ())) != set(self._worker.counted):
            self._self_report.send()
        else:
            self._worker.pause()
            self._group = frozenset(order.groups[context.me.stage] if order.attempts else ())
            self._averaging.begin(order)
            self.report_average()

    @on_event(GradientExported)
    def exported(self, event: GradientExported) -> None:
        """Average the exported gradient if it is finite and has exactly the ordered microbatches; else report."""
        order = self._averaging.order
        if order is None or event.step != self._context.step or not self._averaging.awaits(event.number):
            return
        if not event.is_finite:
            self._worker.reset()
            self._context.everyone.glitched()
            return
        if event.counted != set(order.work.get(self._context.me.peer_id, ())):
            self._averaging.stop()
            # A resumable average has outlasted its order, and more may have been counted since.
            if not self._is_current(order):
                return
            # The shards hold other microbatches than the worker has counted, so all of them are discarded. A replica
            # that was ordered to have none can then export again at once.
            if event.counted != set(self._worker.counted):
                self._worker.reset()
                if not order.work.get(self._context.me.peer_id):
                    self._averaging.begin(order, again=True)
                    return
            self._worker.resume()
            self._self_report.send()
            return
        self._averaging.take_export(event)
        self.report_average()

    @on_message(GradientSlice)
    def slice(self, peer: str, message: GradientSlice, tensors: Tensors) -> None:
        """Take a part of the average from another replica."""
        self._averaging.slice(peer, message, tensors[0])
        if self._averaging.reports_progress():
            self.report_progress()
        self.report_average()

    def report_progress(self) -> None:
        """Tell the leader that a long average goes on, so that it goes on waiting."""
        if (order := self._averaging.order) and self._is_current(order):
            update = ReportUpdate(order.slot, order.ballot, self._self_report.report(), order.number)
            self._context.send(self._context.leader.peer_id, update)

    @on_event(Resumed)
    def resumed(self, event: Resumed) -> None:
        """Continue adding a long gradient, which takes several events, and report the average if it is complete."""
        self._averaging.resumed(event)
        self.report_average()

    @on_event(OffloadDone)
    def offload_done(self, event: OffloadDone) -> None:
        """Take a chunk that a thread has added or hashed, and report the average if it is complete."""
        self._context.offloads.finish(event)
        self.report_average()

    def _is_current(self, order: StartAveraging) -> bool:
        return self._context.plan.last_order == (order.slot, order.ballot, order.number)

    def report_average(self) -> None:
        """Tell the leader once the average is complete and the spot checks allow it."""
        order = self._averaging.order
        if order is None or self._averaging.completed is None or not self._averaging.complete:
            return

        def report(done: CompletedAverage) -> None:
            if self._is_current(order):
                self.send_prepared(order, done.digest, done.sum_of_squares, done.sums)

        self._averaging.finish(order, lambda done: self._worker.watch.after_checks(partial(report, done)))

    def send_prepared(
        self, order: StartAveraging, digest: str, sum_of_squares: float, sums: tuple[SignedSum, ...] = ()
    ) -> None:
        """Send `ReadyToCommit`: this replica holds the average `digest`, which is empty in the closing step.

        The report also has the step's measurements and the replica's signed receipt for its work. If voters may lie,
        the replica signs the average, too. A member that is about to be killed sends nothing; see `interruption.py`.
        """
        context = self._context
        if context.process.is_interrupted:
            return
        worker = self._worker
        credited = worker.credited_work(order) if digest else None
        signed = None
        if digest and context.view.tolerated:
            group = order.groups[context.me.stage]
            statement = statement_of(
                context, context.me.peer_id, (digest, sum_of_squares), group, order.work, order.length
            )
            signed = sign_average(context, statement)
        earlier = self._ready
        is_repeated = earlier is not None and self._averaging.has(earlier.average_hash)
        if earlier is not None and order.attempts and digest and is_repeated:
            # The same average is reported again. Repeat its measurements, which no commit's record has yet.
            speed = earlier.tokens_per_s
            traffic = earlier.traffic
            profile = earlier.profile
        else:
            speed = worker.measure()
            traffic = context.paths.with_direct_bytes(self._traffic())
            profile = self._profile()
        if order.flow is None:
            profile = profile.without_directions()
        report = ReadyToCommit(
            slot=order.slot,
            ballot=order.ballot,
            number=order.number,
            average_hash=digest,
            sum_of_squares=sum_of_squares,
            parameter_hash=context.held.parameter_hash,
            counted=tuple(sorted(worker.counted)),
            tokens_per_s=speed,
            traffic=traffic,
            profile=profile,
            receipt=context.proofs.confirm(order.slot, credited) if credited is not None else b"",
            signed=signed,
            sums=sums,
            passes=worker.passes,
            tally=worker.tally,
            named_sums=worker.named_sums,
            snapshots=context.rollback_candidates if order.signed else (),
            sketches=self._averaging.sketches(order, digest),
            attention_logit=worker.attention_logit,
            loss_sums=context.trust.loss_sums(order, worker.counted),
            probed_by=self._averaging.probed_by,
        )
        # The list of a long round's microbatches is packed, to keep the message small.
        if digest and context.packs_work((COUNTED * len(report.counted)).weight):
            packed = PackedWork.of({"": report.counted}, [[""]], order.length, context.setup.num_microbatches)
            report = replace(report, counted=(), packed=packed)
        self._ready = report
        self._heartbeats = 0
        context.plan.reported = report
        context.everyone.commit_prepared(order.length)
        context.send(context.leader.peer_id, report)
