"""Training one stage: compute what arrives, pass it on along its route, and count every microbatch once.

To *count* a microbatch is to add its gradient to the step's sum.

The run's schedule decides the order of jobs, see `schedules.py`. The origins (the participants that have the data
and start microbatches) bound how many are in flight,
and thereby stashed.

A microbatch whose route changes starts again at its origin. A stage that has counted it computes it again, but does not
count it again. In a large round, any replica can compute it in that one's place; see `PlannedRoute.holders`.

With local steps, a replica takes its inner steps without an instruction from the leader: each plan has microbatches of
one step. That step is over when the replica has counted those that pass it, or when work of another step arrives. It
has at most n inner steps after the round's n-th step. Suppose that a replica is lost in step 3, and its microbatches
of steps 1 and 2 are repeated. A replica with two inner steps already adds them all to its third one, while one that
starts from the round's first weights takes an inner step for each.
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
from actors.steps.core.effects import Discard
from actors.steps.core.events import Computed
from actors.steps.core.hooks import DecisionChange
from actors.steps.core.part import Part, on_event, on_message, on_timer
from actors.steps.core.shard_jobs import (
    COUNTED,
    JobKind,
    NotFinite,
    Payload,
    Purpose,
    Tensors,
    answers_tokens,
    tokens_sent,
)
from actors.steps.core.step_state import StepContext
from actors.steps.core.timers import Backoff
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone, MicrobatchLate, PipelineDone
from actors.steps.pipeline.pass_watch import PassWatch
from actors.steps.pipeline.schedules import SCHEDULES
from actors.steps.pipeline.shard_queue import ShardQueue
from sharding.plan.pairs import NO_TALLY

PROBE_GROWTH = 1.25
"""Factor by which the assumed speed of a replica without work grows each step."""
SPEED_CHANGE = 1.2
"""Within a round of local steps, the leader is told when the speed has changed by this factor."""

Key = tuple[Purpose, int]


class InnerSteps:
    """The inner steps of one replica since it had the weights with which the round began."""

    def __init__(self) -> None:
        self.plan: PlanNumber = (0, 0, 0)
        """The newest plan of which something has arrived, as its slot, its ballot and its number."""
        self.place = -1
        """Place of that plan's step in the round, from 0 on; -1 before the first."""
        self.has_counted = False
        """Whether the replica has counted a microbatch since the plans turned to that step."""
        self._has_gradient = False
        self._taken = 0
        self.was_exported = False
        """Whether averaging has begun. The shards then take the pending inner step, to export the weight delta."""

    @property
    def taken(self) -> int:
        """How many the shards have been told to take; 0 only if they have the weights with which the round began."""
        return max(self._taken, int(self.was_exported))

    def is_over(self, plan: PlanNumber, place: int) -> bool:
        """Whether work of this plan and step shows that the plans have turned to another step."""
        return plan > self.plan and place != self.place

    def follow(self, plan: PlanNumber, place: int) -> None:
        """Work of this plan and step has arrived."""
        if self.is_over(plan, place):
            self.place = place
            self.has_counted = False
        self.plan = max(self.plan, plan)

    def count(self) -> None:
        """The replica has counted a microbatch."""
        self.has_counted = self._has_gradient = True

    def take(self) -> bool:
        """The replica's work of the step is over. Return whether it takes an inner step."""
        if not self._has_gradient or self._taken > self.place:
            return False
        self._has_gradient = False
        self._taken = self._taken + 1
        return True


@dataclass
class _Entry:
    """A microbatch at this stage."""

    message: Forward
    job: int = 0
    """Number of its last job."""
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

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.watch = PassWatch()
        self._entries: dict[Key, _Entry] = {}
        self._unplanned: dict[tuple[str, Key], tuple[Forward, Payload]] = {}
        """With Byzantine fault tolerance: (sender, microbatch) -> input that waits for its plan, which may not come."""
        self._queue = ShardQueue(context)
        self._backoff = Backoff()
        self._losses: dict[int, float] = {}
        """Job of a backward pass under way -> loss of its microbatch."""
        self.counted: dict[int, float] = {}
        """Training microbatches of this step whose gradient the shards hold -> loss."""
        self._passed: dict[int, Route] = {}
        """Training microbatches that have come through here -> their last route."""
        self._inner_steps = InnerSteps()
        self._plans: dict[int, PlanNumber] = {}
        """With local steps: job that may count a microbatch -> plan of the microbatch's route."""
        self.passes = 0
        """With local steps: a checksum of the counted microbatches and their plans; see `ReadyToCommit`."""
        self.tally = NO_TALLY
        """The sums of a preference-tuning run over the counted microbatches."""
        self.attention_logit = 0.0
        """The largest attention logit that the shards have measured in this step or round; 0 if none."""
        self._told_speed = 0.0
        self._tokens = 0
        self._busy = self._uploading = self._downloading = 0.0
        self.tokens_per_s = 0.0
        """Measured speed of the shards, forward and backward together, or that of uplink or downlink if it is lower."""

    def decided(self, change: DecisionChange) -> None:
        """In another step, forget the last one; in the same step, continue."""
        if change.next_step or change.rolled_back:
            self.begin_step()
        elif change.restarts_step:  # the wrong values of a member that has cheated may have reached every stage
            self.begin_step()
            if self._context.ready:
                self._context.out.append(Discard())
        else:
            self.resume()

    def begin_step(self) -> None:
        """Forget the last step. Results of jobs that the shards still compute for it are ignored."""
        self._drop()
        self._queue.paused = False
        self._unplanned.clear()
        self._backoff = Backoff()

    def reset(self) -> None:
        """Discard everything that was counted, also in the shards. The leader plans it again."""
        self._drop()
        self._context.out.append(Discard())

    def keep_only(self, work: Collection[int]) -> None:
        """Discard everything unless it is just this work, since a part of it cannot be taken out."""
        if self.counted.keys() != set(work):
            self.reset()

    def shards_lost(self) -> None:
        """The shards are gone, with all that they computed."""
        self._drop()
        self._queue.end_all()

    def _drop(self) -> None:
        for key in list(self._entries):
            self._forget(key)
        self._queue.discard()
        self._losses.clear()
        self._plans.clear()
        self.counted = {}
        self._passed = {}
        self._inner_steps = InnerSteps()
        self.passes = 0
        self.tally = NO_TALLY
        self.attention_logit = 0.0

    def _forget(self, key: Key) -> None:
        """Stop work on a microbatch. A job that the shards have begun still adds its gradient."""
        entry = self._entries.pop(key)
        self._context.timeouts.cancel(("hop", *key))
        self._queue.cancel(entry.job)

    def follow_plan(self) -> None:
        """Stop work on microbatches that have another route now, and begin those that have waited for the plan."""
        for key, entry in list(self._entries.items()):
            if not self._context.plan.is_current(key, entry.message.route):
                self._forget(key)
        for (_, index), route in self._context.plan.routes.items():
            if route.holders and index in self._passed:  # the receipt has to name the new neighbour
                self._passed[index] = route.holders
        if (first := self._context.plan.first_index) is not None:
            self._follow_step(self._context.plan.last_plan, first)
        self._end_step_if_done()
        waiting = self._unplanned
        self._unplanned = {}
        for (sender, _), (message, payload) in waiting.items() if self._context.ready else ():
            self.forward(sender, message, payload)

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
        if context.view.tolerated and message.route.plan > context.plan.last_plan:
            self._unplanned[sender, key] = (message, payload)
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
        if message.purpose is Purpose.TRAIN and not message.route.holders:  # such repeats join the last step
            self._follow_step(message.route.plan, message.index)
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
        if not answers_tokens(tensors, entry.tokens):
            context.ignore("a gradient of another length than its activation")
            return
        if not self.watch.admits(message, tensors):
            context.ignore("a gradient that its sender has not signed")
            return
        context.timeouts.done(context.now, ("hop", *key), self._depth())
        if context.tests_values and not math.isfinite(message.loss):
            self._refuse(entry.message, JobKind.BACKWARD)
            return
        entry.loss = message.loss
        self._compute(entry, JobKind.BACKWARD, tensors)

    @on_event(Computed)
    def computed(self, event: Computed) -> None:
        """The shards have computed a job: pass the result on."""
        job = event.job
        if not self._queue.end(job.number):
            return
        self.attention_logit = max(self.attention_logit, event.attention_logit)
        self._busy += event.seconds
        self._uploading += event.upload_seconds
        self._downloading += event.download_seconds
        index = (job.step - self._context.step) * self._context.setup.num_microbatches + job.index
        entry = self._entries.get((job.purpose, index))
        loss = self._losses.pop(job.number, event.loss)
        plan = self._plans.pop(job.number, None)
        if event.not_finite is not None:
            if event.not_finite is NotFinite.RESULT and self._queue.counts(job.number):
                self.reset()
                self._context.everyone.glitched()
            elif entry is not None and entry.job == job.number:
                self._refuse(entry.message, job.kind)
            self._queue.start()
            return
        new = job.kind in COUNTED and job.counts and self._queue.counts(job.number) and self._count(index, loss)
        if new and event.tally.pairs:
            self.tally += event.tally
        if entry is not None and entry.job == job.number:
            if job.kind in COUNTED and job.counts:
                self._passed[index] = entry.message.route.credited
            self._pass_on(entry.message, event, loss)
        if new and SCHEDULES[self._context.setup.schedule].weights_apart:  # after the gradient of the input has left
            self._queue.add(JobKind.WEIGHTS, index, Purpose.TRAIN, ())
        elif job.kind is JobKind.WEIGHTS:
            self._learn_speed()
        if new and plan is not None:
            self.passes += zlib.crc32(f"{index}/{plan}".encode())
            self._inner_steps.count()
            self._inner_steps.was_exported |= self.paused  # the export that follows moves the weights
            self._end_step_if_done()
        self._queue.start()

    def _refuse(self, message: Forward, kind: JobKind) -> None:
        """Drop the microbatch that came with `message`, because the input of this pass is not finite."""
        sender = message.route.replicas[message.stage + (1 if kind is JobKind.BACKWARD else -1)]
        self._forget((message.purpose, message.index))
        self._context.everyone.input_refused(sender, message.purpose, message.index)

    def _compute(self, entry: _Entry, kind: JobKind, payload: Payload) -> None:
        message = entry.message
        counts = not message.route.holders or self._context.me.peer_id in message.route.counting
        entry.job = self._queue.add(kind, message.index, message.purpose, payload, counts=counts)
        if kind is JobKind.BACKWARD:
            self._losses[entry.job] = entry.loss
        if kind in COUNTED and self._is_local:
            self._plans[entry.job] = message.route.plan

    # Local steps; see `InnerSteps`

    @property
    def _is_local(self) -> bool:
        return self._context.is_local(self._context.step)

    @property
    def inner_steps(self) -> int:
        """How many this replica has taken in the round."""
        return self._inner_steps.taken

    def _follow_step(self, plan: PlanNumber, index: int) -> None:
        """A plan has this microbatch. If that is of another step, the step before is over."""
        if not self._is_local:
            return
        steps = self._inner_steps
        place = index // self._context.setup.num_microbatches
        if steps.is_over(plan, place) and steps.place >= 0:
            if self._context.me.peer_id in self._context.plan.workers:
                self._fade_speed(has_worked=steps.has_counted)
            self._end_step()
        steps.follow(plan, place)

    def _end_step_if_done(self) -> None:
        """End the step if all its microbatches that pass here are counted. A validation needs the weights unchanged."""
        plan = self._context.plan
        me = self._context.me.peer_id
        if self._inner_steps.place < 0 or self._inner_steps.plan > plan.last_plan or self.paused or plan.validates:
            return
        if all(
            purpose is Purpose.TRAIN and (index in self.counted or me not in route.credited)
            for (purpose, index), route in reversed(plan.routes.items())
        ):
            self._end_step()

    def _end_step(self) -> None:
        if self._inner_steps.take():
            self._queue.inner_step(self._context.step + self._inner_steps.place)
        self._tell_speed()

    def _tell_speed(self, change: float = SPEED_CHANGE) -> None:
        context = self._context
        speed = self.tokens_per_s
        if not self._told_speed / change <= speed <= self._told_speed * change:
            self._told_speed = speed
            context.send(context.leader.peer_id, SpeedChanged(context.paxos.slot, speed))

    # What follows from it

    def _pass_on(self, message: Forward, event: Computed, loss: float) -> None:
        context = self._context
        key = (message.purpose, message.index)
        stage = message.stage
        signed = self.watch.answered(message, event, loss, self.inner_steps)
        if event.job.kind is JobKind.FORWARD:
            following = message.route.replicas[stage + 1]
            context.send(following, replace(message, stage=stage + 1, signed=signed), event.tensors)
            if message.purpose is Purpose.TRAIN:
                self._entries[key].tokens = tokens_sent(event.tensors)
                self._await_gradient(message, following)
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
        """No gradient came back in time: the leader may choose another route."""
        context = self._context
        message = self._entries[purpose, index].message
        context.notify(MicrobatchOverdue(context.me.name, context.place(index, purpose)[1], text))
        peer = message.route.replicas[message.stage + 1]
        context.send(context.leader.peer_id, MicrobatchLate(message.step_id, index, purpose, message.route, peer))
        self._backoff.expired((timer, purpose, index))
        self._await_gradient(message, peer)

    def _count(self, index: int, loss: float) -> bool:
        """The shards hold the gradient, whether or not it is still needed. Return whether it is a new one.

        Others may learn of it in the same event, so it is counted before anything is sent.
        """
        if index in self.counted:
            return False
        self.counted[index] = loss
        self._tokens += self._context.setup.tokens_per_microbatch
        self._learn_speed()
        return True

    def _learn_speed(self) -> None:
        if self._tokens and self._busy > 0:
            self.tokens_per_s = self._tokens / max(self._busy, self._uploading, self._downloading)

    def slowed_to(self, tokens_per_s: float) -> None:
        """The leader estimates that this replica has become so slow; 0 says nothing. Forget faster times.

        The replica cannot measure that itself: the microbatches that are slow are taken from it before they are done.
        """
        if 0 < tokens_per_s < (self.tokens_per_s or math.inf):
            self.tokens_per_s = tokens_per_s
            self._tokens = self._context.setup.tokens_per_microbatch
            self._busy = self._tokens / tokens_per_s
            self._uploading = 0.0
            self._downloading = 0.0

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
        """Return the same, as far as an order to average gives credit for it."""
        return self.seen_work()

    def measure(self) -> float:
        """Return the measured tokens/s, and let older measurements fade."""
        self._fade_speed(has_worked=bool(self.counted))
        self._told_speed = self.tokens_per_s
        return self.tokens_per_s

    def _fade_speed(self, *, has_worked: bool) -> None:
        """A replica without work is assumed to be a little faster each step, so that it is measured again."""
        if not has_worked:
            self.tokens_per_s *= PROBE_GROWTH
        self._tokens //= 2
        self._busy /= 2
        self._uploading /= 2
        self._downloading /= 2

    # Averaging

    @property
    def paused(self) -> bool:
        """Whether no microbatch may be counted, because the step's gradients are being averaged."""
        return self._queue.paused

    def pause(self) -> None:
        """Averaging begins: count nothing more."""
        self._inner_steps.was_exported |= self._is_local and bool(self.counted)
        self._queue.pause()

    def resume(self) -> None:
        """Averaging has ended: continue."""
        self._queue.paused = False
        self._queue.start()

    def _depth(self) -> int:
        """Return the number of stages from this one on. Timeouts grow with it, so a fault's neighbour reports it."""
        return self._context.last_stage - self._context.me.stage + 1
