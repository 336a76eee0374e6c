"""Training one stage: compute what arrives, pass it on along its route, and count every microbatch once.

To *count* a microbatch is to add its gradient to the step's sum.

The run's schedule decides the order of jobs, see `pipeline/schedules.py`. The origins, which have the data and start
microbatches, bound how many are in flight, and thereby stashed. The kind of round decides on inner steps and credit.

With local steps, a replica takes *inner* optimizer steps of its own, and microbatches are numbered through the round. A
route has `holders` if it repeats a lost member's microbatch: only those replicas count it, and others merely compute.
`watch` lets spot checks sign and verify the tensors. A replica's *receipt* is its signed confirmation of its own and
its neighbours' work.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection
from dataclasses import dataclass, replace

from actors.run_events.planning import MicrobatchOverdue
from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.leader_messages import SpeedChanged, StartAveraging
from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.consensus.receipts import Work, seen_work
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone, MicrobatchLate, PipelineDone
from actors.steps.pipeline.schedules import SCHEDULES
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.rounds.kind import RoundKinds
from actors.steps.rounds.pass_watch import PassWatch
from actors.steps.rounds.work import RoundWork
from actors.steps.shared.effects import Discard
from actors.steps.shared.endpoints import has_handle
from actors.steps.shared.events import Computed
from actors.steps.shared.founders import trusts_tensors
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_message, on_timer
from actors.steps.shared.shard_jobs import (
    COUNTED,
    JobKind,
    NotFinite,
    Payload,
    Purpose,
    Tensors,
    answers_tokens,
    tokens_sent,
)
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.timers import Backoff
from sharding.plan.named_sums import NO_SUMS
from sharding.plan.pairs import NO_TALLY

Key = tuple[Purpose, int]


@dataclass
class _Entry:
    """A microbatch at this stage."""

    message: Forward
    job: int = 0
    """The number of its most recent job in the shards' queue."""
    loss: float = 0.0
    tokens: int = 0
    """The number of tokens in each row of the activation that was sent on."""


class StageWorker(Part):
    """Runs the forward and backward passes of this participant's stage, for one step or one round of local steps.

    `Forward` and `Backward` messages become jobs of the shards, and each `Computed` event sends the result to the next
    hop of the route. Messages of an outdated route are ignored, and a missing gradient is reported to the leader.

    `counted` must always name exactly the microbatches whose gradient the shards hold, because the leader plans from
    it. So a microbatch is added to it even if its route has since changed, and never twice. `reset` and `shards_lost`
    empty it together with the shards' sum. Between `pause` and `resume`, while the replicas average, no job that would
    be counted is started.
    """

    def __init__(self, context: StepContext, kinds: RoundKinds | None = None) -> None:
        super().__init__(context)
        self.watch = PassWatch()
        self._entries: dict[Key, _Entry] = {}
        self._unplanned: dict[tuple[str, Key], tuple[Forward, Payload]] = {}
        """(Sender, microbatch) -> input that waits for its plan, which may not come."""
        self.queue = ShardQueue(context)
        self._backoff = Backoff()
        self._losses: dict[int, float] = {}
        """Job of a backward pass under way -> loss of its microbatch."""
        self.counted: dict[int, float] = {}
        """Training microbatches of this step whose gradient the shards hold -> loss."""
        self._passed: dict[int, Route] = {}
        """Training microbatches that have come through here -> their last route."""
        self._plans: dict[int, PlanNumber] = {}
        """With local steps: job that may count a microbatch -> plan of the microbatch's route."""
        self.passes = 0
        """With local steps: a checksum of the counted microbatches and their plans; see `ReadyToCommit`."""
        self.tally = NO_TALLY
        """The sums of a preference-tuning run over the counted microbatches."""
        self.named_sums = NO_SUMS
        """The auxiliary losses, reported values and experts' loads of the counted microbatches."""
        self.attention_logit = 0.0
        """The largest attention logit that the shards have measured in this step or round; 0 if none."""
        self._told_speed = 0.0
        self.tokens_per_s = 0.0
        """Measured speed of the shards, forward and backward together, or that of uplink or downlink if it is lower."""
        self.kinds = kinds or RoundKinds(context)
        self._works = {kind: kind.work(self) for kind in self.kinds.all}
        self.helpers: tuple[RoundWork, ...] = tuple(self._works.values())
        self._work = self._works[self.kinds.current]
        self.queue.given = lambda job: self._work.given(job)

    def decided(self, change: DecisionChange) -> None:
        """Start afresh if the decision begins or restarts a step. After any other decision, continue the work."""
        for work in self.helpers:
            work.decided(change)
        self._work = self._works[self.kinds.current]
        if change.next_step or change.rolled_back:
            self.begin_step()
        elif change.restarts_step:  # the wrong values of a member that has cheated may have reached every stage
            self.begin_step()
            if self._context.ready:
                self._context.out.append(Discard())
        else:
            self.resume()

    def parameters_missing(self) -> None:
        """Tell every kind of round that the last round may have gone on without this replica."""
        for work in self.helpers:
            work.parameters_missing()

    def begin_step(self) -> None:
        """Forget the last step. Results of jobs that the shards still compute for it are ignored."""
        self._drop()
        self.queue.paused = False
        self._unplanned.clear()
        self._backoff = Backoff()

    def reset(self) -> None:
        """Discard everything that was counted, also in the shards."""
        for work in self.helpers:
            work.resetting()
        self._drop()
        self._context.out.append(Discard())

    def keep_only(self, work: Collection[int]) -> None:
        """Discard everything unless exactly `work` was counted, since subtracting a gradient is not exact."""
        if self.counted.keys() != set(work):
            self.reset()

    def shards_lost(self) -> None:
        """Forget all work, since the shards are gone with all that they computed."""
        for work in self.helpers:
            work.shards_lost()
        self._drop()
        self.queue.end_all()

    def _drop(self) -> None:
        for key in list(self._entries):
            self._forget(key)
        self.queue.discard()
        self._losses.clear()
        self._plans.clear()
        self.counted = {}
        self._passed = {}
        for work in self.helpers:
            work.cleared()
        self.passes = 0
        self.tally = NO_TALLY
        self.named_sums = NO_SUMS
        self.attention_logit = 0.0

    def _forget(self, key: Key) -> None:
        """Stop work on a microbatch. A job that the shards have begun still adds its gradient."""
        entry = self._entries.pop(key)
        self._context.timeouts.cancel(("hop", *key))
        self.queue.cancel(entry.job)
        if key[0] is Purpose.TRAIN:
            self._work.forgotten(key[1])

    def follow_plan(self) -> None:
        """Stop work on microbatches that have another route now, and begin those that have waited for the plan."""
        self._work.before_plan()
        for key, entry in list(self._entries.items()):
            if not self._context.plan.is_current(key, entry.message.route):
                self._forget(key)
        for (_, index), route in self._context.plan.routes.items():
            if route.holders and index in self._passed:  # the receipt has to name the new neighbour
                self._passed[index] = route.holders
        self._work.follow_plan()
        waiting = self._unplanned
        self._unplanned = {}
        if self._context.ready:
            for (sender, _), (message, payload) in waiting.items():
                self.forward(sender, message, payload)
        self._work.after_plan()

    # What arrives

    @on_message(Forward)
    def forward(self, sender: str, message: Forward, payload: Payload) -> None:
        """Take an activation, or token ids, for this stage."""
        context = self._context
        key = (message.purpose, message.index)
        fits = message.stage == context.me.stage and len(message.route.replicas) == context.setup.stages
        if not fits:
            context.ignore("an activation for another stage")
            return
        if self._work.awaits_plan(message):
            self._unplanned[sender, key] = (message, payload)
            return
        if not self._work.expects(message):
            context.ignore("a microbatch that was dropped")
            return
        if not context.plan.is_current(key, message.route):
            context.ignore("a microbatch of an earlier plan")
            return
        if key in self._entries and self._entries[key].message.route.plan >= message.route.plan:
            context.ignore("a repeated activation")
            return
        if not self.watch.admits(message, payload):
            context.ignore("an activation that its sender has not signed")
            return
        if key in self._entries:
            self._forget(key)
        self._work.arrived(message)
        entry = self._entries[key] = _Entry(message)
        kind = JobKind.FORWARD
        if context.me.stage == context.last_stage:
            kind = JobKind.LOSS if message.purpose is Purpose.TRAIN else JobKind.EVALUATE
        self._compute(entry, kind, payload)

    @on_message(Backward)
    def backward(self, sender: str, message: Backward, tensors: Tensors) -> None:
        """Take the gradient of an activation that was sent on."""
        context = self._context
        key = (Purpose.TRAIN, message.index)
        entry = self._entries.get(key)
        if entry is None or entry.message.route != message.route or not context.timeouts.is_running(("hop", *key)):
            context.ignore("a late gradient")
            return
        if not has_handle(tensors) and not answers_tokens(tensors, entry.tokens):
            context.ignore("a gradient of another length than its activation")
            return
        if not self.watch.admits(message, tensors):
            context.ignore("a gradient that its sender has not signed")
            return
        context.timeouts.done(context.now, ("hop", *key), self._depth())
        if not math.isfinite(message.loss):
            self._refuse(entry.message, JobKind.BACKWARD)
            return
        entry.loss = message.loss
        self._compute(entry, JobKind.BACKWARD, tensors)

    @on_event(Computed)
    def computed(self, event: Computed) -> None:
        """The shards have computed a job: pass the result on."""
        if self.queue.end(event.job.number):
            self._work.computed(event)
            self._take_result(event)
            self.queue.start()
            self._work.after_result()

    def _take_result(self, event: Computed) -> None:
        """Count a finished job's microbatch and send its result on, or handle a value that is not finite."""
        job = event.job
        self.attention_logit = max(self.attention_logit, event.attention_logit)
        # With local steps, microbatches are numbered through the whole round, while a job has its index in one step.
        index = (job.step - self._context.step) * self._context.setup.num_microbatches + job.index
        entry = self._entries.get((job.purpose, index))
        loss = self._losses.pop(job.number, event.loss)
        plan = self._plans.pop(job.number, None)
        if event.not_finite is not None:
            # A bad result may have entered the gradient sum, so all of that is discarded. A bad input was never added.
            # A codec that cannot decode a trusted member's tensor has failed here, and not at the sender.
            is_own = event.not_finite is NotFinite.RESULT or (event.failure and trusts_tensors(self._context))
            if is_own and self.queue.counts(job.number):
                self.reset()
                self._context.everyone.glitched(event)
            elif entry is not None and entry.job == job.number:
                self._refuse(entry.message, job.kind)
            return
        is_newly_counted = (
            job.kind in COUNTED and job.counts and self.queue.counts(job.number) and self._count(index, loss)
        )
        if is_newly_counted and event.tally.pairs:
            self.tally += event.tally
        if is_newly_counted:
            self.named_sums += event.named_sums
        if entry is not None and entry.job == job.number:
            if job.kind in COUNTED and job.counts:
                self._passed[index] = entry.message.route.credited
            self._pass_on(entry.message, event, loss)
        # The weight gradients are queued only now, after the gradient of the input has left.
        if is_newly_counted and SCHEDULES[self._context.setup.train.schedule].weights_apart:
            self.queue.add(JobKind.WEIGHTS, index, Purpose.TRAIN, ())
        if is_newly_counted and plan is not None:
            self.passes += zlib.crc32(f"{index}/{plan}".encode())
            self._work.after_count()

    def _refuse(self, message: Forward, kind: JobKind) -> None:
        """Drop the microbatch that came with `message`, because the input of this pass is not finite."""
        sender = message.route.replicas[message.stage + (1 if kind is JobKind.BACKWARD else -1)]
        self._forget((message.purpose, message.index))
        self._context.everyone.input_refused(sender, message.purpose, message.index)

    def _compute(self, entry: _Entry, kind: JobKind, payload: Payload) -> None:
        message = entry.message
        counts = not message.route.holders or self._context.me.peer_id in message.route.counting
        next_stage = message.stage + (1 if kind is JobKind.FORWARD else -1)
        to = message.route.replicas[next_stage] if next_stage >= 0 and kind is not JobKind.EVALUATE else ""
        entry.job = self.queue.add(kind, message.index, message.purpose, payload, counts=counts, to=to)
        if kind is JobKind.BACKWARD:
            self._losses[entry.job] = entry.loss
        if kind in COUNTED and self._context.is_local(self._context.step):
            self._plans[entry.job] = message.route.plan

    # What the kind of round needs

    @property
    def inner_steps(self) -> int:
        """The number of inner steps that this replica has taken in the round; for a result, those before its pass."""
        return self._work.inner_steps

    def route_of(self, index: int) -> Route:
        """Return the route of a training microbatch that is here."""
        return self._entries[Purpose.TRAIN, index].message.route.replicas

    def tell_speed(self, change: float) -> None:
        """Tell the leader of the speed if that has changed by this factor."""
        context = self._context
        speed = self.tokens_per_s
        if not self._told_speed / change <= speed <= self._told_speed * change:
            self._told_speed = speed
            context.send(context.leader.peer_id, SpeedChanged(context.paxos.slot, speed))

    # What follows from it

    def _pass_on(self, message: Forward, event: Computed, loss: float) -> None:
        """Send a result to the next stage, its gradient to the previous one, or its loss to the origin at the end."""
        context = self._context
        key = (message.purpose, message.index)
        stage = message.stage
        self._work.passing_on(message, event, loss)
        signed = self.watch.answered(message, event, loss, self.inner_steps)
        if event.job.kind is JobKind.FORWARD:
            next_replica = message.route.replicas[stage + 1]
            context.send(next_replica, replace(message, stage=stage + 1, signed=signed), event.tensors)
            if message.purpose is Purpose.TRAIN:
                self._entries[key].tokens = tokens_sent(event.tensors)
                self._await_gradient(message, next_replica)
                return
        elif stage == 0 or event.job.kind is JobKind.EVALUATE:
            done = (message.step_id, message.index, message.purpose, loss, message.route, event.tally)
            if message.route.origin in context.peers.reachable:
                context.send(message.route.origin, PipelineDone(*done))
            else:  # the origin would report it to the leader
                context.send(context.leader.peer_id, MicrobatchDone(*done))
        else:
            back = Backward(message.step_id, message.index, stage - 1, loss, message.route, signed)
            context.send(message.route.replicas[stage - 1], back, event.tensors)
        del self._entries[key]

    def _await_gradient(self, message: Forward, peer: str) -> None:
        context = self._context
        step, index = context.place(message.index, message.purpose)
        text = (
            f"step {step}, {message.purpose} microbatch {index}: {context.me.name} "
            f"(stage {context.me.stage}) sent the activation to {context.named(peer)} and got no gradient back"
        )
        key = ("hop", message.purpose, message.index)
        context.timeouts.start(context.now, key, "hop", text, self._depth(), peer, self._backoff.factor(key))

    @on_timer("hop")
    def overdue(self, timer: str, purpose: Purpose, index: int, text: str) -> None:
        """Tell the leader that no gradient came back in time, so that it may choose another route, and wait again."""
        context = self._context
        message = self._entries[purpose, index].message
        context.notify(MicrobatchOverdue(context.me.name, context.place(index, purpose)[1], text))
        peer = message.route.replicas[message.stage + 1]
        context.send(context.leader.peer_id, MicrobatchLate(message.step_id, index, purpose, message.route, peer))
        self._backoff.expired((timer, purpose, index))
        self._await_gradient(message, peer)

    def _count(self, index: int, loss: float) -> bool:
        """Count a microbatch whose gradient the shards hold, even if it is not needed. Return whether it is new.

        Others may learn of it in the same event, so it is counted before anything is sent.
        """
        if index in self.counted:
            return False
        self.counted[index] = loss
        self._work.counted(index, loss)
        return True

    def slowed_to(self, tokens_per_s: float) -> None:
        """Take the leader's estimate of this replica's reduced speed. 0 means that there is none."""
        self._work.slowed_to(tokens_per_s)

    def confirms(self, counted: Work) -> bool:
        """Whether the work that a decision credits agrees with the routes of what was counted here."""
        seen = self.seen_work()
        me = self._context.me.peer_id
        return seen is not None and all({*seen[peer]} <= {*counted.get(peer, ())} for peer in seen.keys() - {me})

    def seen_work(self) -> Work | None:
        """Return the work of this replica and its neighbours, for its signed receipt; None if it lacks a route."""
        if not self.counted.keys() <= self._passed.keys():
            return None
        me = self._context.me
        return seen_work(me.peer_id, me.stage, {index: self._passed[index] for index in self.counted})

    def credited_work(self, order: StartAveraging) -> Work | None:
        """Return `seen_work`, as far as an order to average gives credit for it."""
        return self._work.credited_work(order)

    def measure(self) -> float:
        """Return the measured tokens/s, and let older measurements fade."""
        self._work.fade_speed(has_worked=bool(self.counted))
        self._told_speed = self.tokens_per_s
        return self.tokens_per_s

    # Averaging

    @property
    def paused(self) -> bool:
        """Whether no microbatch may be counted, because the step's gradients are being averaged."""
        return self.queue.paused

    def before_average(self, work: Collection[int]) -> None:
        """The leader's order to average credits this replica with these microbatches."""
        self._work.before_average(work)

    def pause(self) -> None:
        """Averaging begins: count nothing more."""
        self._work.paused()
        self.queue.pause()

    def resume(self) -> None:
        """Averaging has ended: continue."""
        self.queue.paused = False
        self.queue.start()

    def _depth(self) -> int:
        """Return the number of stages from this one on. Timeouts grow with it, so a fault's neighbour reports it."""
        return self._context.last_stage - self._context.me.stage + 1
