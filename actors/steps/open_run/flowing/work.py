"""Training one stage without a barrier between inner steps.

A plan has microbatches of at most two steps. A replica computes them as they come, and takes the inner step of the
earlier one when none of its own is left. So a pass of the later step may meet weights that are one inner step old, as
in PipeDream-2BW (Narayanan et al. 2021). Unlike there, no second copy of the weights is kept: a backward pass uses the
present ones.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace

from actors.steps.consensus.bitmaps import has_bit
from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.consensus.receipts import Work, seen_work
from actors.steps.open_run.flowing.ledger import is_among
from actors.steps.open_run.wire.messages import PassLog
from actors.steps.pipeline.messages import Forward, MicrobatchDone
from actors.steps.pipeline.schedules import SCHEDULES, PipelineSchedule
from actors.steps.rounds.work import PROBE_GROWTH, RoundWork, Worker
from actors.steps.shared.effects import Discard
from actors.steps.shared.events import Computed
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import on_timer
from actors.steps.shared.shard_jobs import COUNTED, Job, JobKind, Purpose
from actors.steps.shared.step_state import StepContext

# The leader hears of a speed that has changed by the first factor after the step, and by the second at once.
NOTABLE_CHANGE = 1.03
SUDDEN_CHANGE = 1.5


@dataclass
class _Passes:
    """Passes that have met the same weights."""

    forwards: list[int] = field(default_factory=list)
    counted: list[int] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)


@dataclass(frozen=True)
class _Weights:
    """Which weights a job meets."""

    place: int = 0
    """The step of the round whose inner step comes next."""
    inner_steps: int = 0
    """Those taken so far. They are fewer than `place` if the replica had no work in some steps."""


@dataclass
class _Round:
    """One replica's share in a round."""

    opening: PlanNumber
    is_void: bool = False
    weights: _Weights = _Weights()
    """Those of the next job that the shards are given."""
    has_gradient: bool = False
    has_begun: bool = False
    began_cold: bool = False
    """Whether its first pass has met no moments. A replica that loses its work later loses those, too."""
    awaited: set[int] = field(default_factory=set)
    """The planned microbatches that pass this replica, and are not counted yet."""
    running: dict[int, _Weights] = field(default_factory=dict)
    """Number of a training pass that the shards have -> the weights that it meets."""
    forwarded: set[int] = field(default_factory=set)
    routes: dict[int, Route] = field(default_factory=dict)
    log: dict[int, _Passes] = field(default_factory=dict)
    """Place -> its passes."""
    unsent: _Passes = field(default_factory=_Passes)
    validated: dict[int, MicrobatchDone] = field(default_factory=dict)
    """On the last stage, what the leader was told of each validation microbatch."""
    logged_place: int = -1
    is_closed: bool = False


class FlowWork(RoundWork):
    """A replica's passes and inner steps in flowing rounds.

    It computes only what a plan routes through it, and nothing twice. Before a result of newer weights leaves, it sends
    the log of the passes that have led to them. So voters can tell what a lost member had computed with.

    Once it has lost work, by a reset, with its shards or with its seat, it computes nothing until the next round.
    """

    def __init__(self, context: StepContext, worker: Worker) -> None:
        super().__init__(context, worker)
        self._round: _Round | None = None
        self._met: _Weights | None = None
        """The weights of the pass whose result is being handled."""
        self._may_have_worked = context.process.restart_count > 0
        """Whether an earlier process may have had work in the round under way."""
        self._is_cold = True
        self._must_forget = False
        """Whether the shards may have moments that no record explains."""
        self._meter = SpeedMeter(SCHEDULES[context.setup.train.schedule])
        self._best_speed = 0.0

    # Beginning and losing a round

    def decided(self, change: DecisionChange) -> None:
        """The moments of a committed round stay. A member that has lost its seat meanwhile brings no old work in."""
        if change.ends_work:
            if not change.next_step:
                self._lose_moments()
            elif self._round is not None and self._worker.counted:
                self._is_cold = False
            self._round = None
            self._context.timeouts.cancel(("pass_log",))
        me = self._context.me.peer_id
        if self._round is not None and change.view_before.member(me) not in (None, self._context.view.member(me)):
            self._worker.reset()

    def parameters_missing(self) -> None:
        """The last round may have gone on without this replica."""
        self._lose_moments()

    def resetting(self) -> None:
        """Sit the rest of the round out."""
        self._give_up()
        self._lose_moments()

    def before_average(self, work: Collection[int]) -> None:
        """A member that has missed the round's end may also have passes under way."""
        current = self._round
        if current is not None and current.has_begun and not (current.is_closed or current.is_void):
            self._worker.reset()
        self._worker.keep_only(work)

    def shards_lost(self) -> None:
        """New shards have no moments but those of a checkpoint."""
        self._give_up()
        self._is_cold = True
        self._must_forget = False

    def _lose_moments(self) -> None:
        self._must_forget |= not self._is_cold
        self._is_cold = True

    def _give_up(self) -> None:
        if self._round is not None and not self._round.is_void:
            self._round.is_void = True
            self._round.running.clear()
            self._send_log(self._round)

    def before_plan(self) -> None:
        """Open the plan's round, and note which microbatches are still to come."""
        context = self._context
        flow = context.plan.flow
        if flow is None:
            return
        if self._round is None or self._round.opening != flow.opening:
            self._open(flow.opening)
        current = self._round
        assert current is not None
        me = context.me
        current.awaited = {
            index
            for (purpose, index), route in context.plan.routes.items()
            if purpose is Purpose.TRAIN and route.replicas[me.stage] == me.peer_id and index not in self._worker.counted
        }

    def after_plan(self) -> None:
        """Answer what the plan asks."""
        context = self._context
        current = self._round
        flow = context.plan.flow
        if current is None or flow is None:
            return
        self._close_if_drained(current)
        for index, done in current.validated.items():  # a leader misses these during a vote, and a new one has none
            if context.plan.routes.get((Purpose.VALIDATE, index)) == done.route:
                context.send(context.leader.peer_id, done)
        if is_among(context, flow.wants_log) or (current.is_void and self._is_routed):
            for message in self._whole_log(current):
                context.send(context.leader.peer_id, message)

    @property
    def _is_routed(self) -> bool:
        """Whether the plan counts on this replica, also if only for a validation."""
        me = self._context.me
        return any(route.replicas[me.stage] == me.peer_id for route in self._context.plan.routes.values())

    def _open(self, opening: PlanNumber) -> None:
        earlier = self._round
        self._round = None
        if earlier is not None and earlier.has_begun and self._context.ready:
            self._worker.reset()
        self._round = _Round(opening, is_void=self._may_have_worked and self._context.plan.last_plan != opening)
        self._may_have_worked = False

    # Passes

    def awaits_plan(self, message: Forward) -> bool:
        """A stranger could name any route."""
        return self._round is None or message.route.plan > self._context.plan.last_plan

    def expects(self, message: Forward) -> bool:
        """Only what the plan routes through this replica, once, and at most one step ahead."""
        current = self._round
        if current is None or current.is_void or current.is_closed:
            return False
        if message.purpose is Purpose.VALIDATE:
            return not current.weights.inner_steps
        ahead = message.index // self._context.setup.num_microbatches - current.weights.place
        return message.index in current.awaited and message.index not in current.forwarded and ahead in (0, 1)

    def given(self, job: Job) -> None:
        """Note which weights the job meets."""
        current = self._round
        if current is None or job.purpose is not Purpose.TRAIN or job.kind is JobKind.WEIGHTS:
            return
        context = self._context
        # A rollback may have loaded the moments of a checkpoint, which are not this replica's own.
        may_have_moments = self._must_forget or (self._is_cold and bool(context.decision.rollbacks))
        if may_have_moments and not current.has_begun:
            self._must_forget = False
            context.out.append(Discard(forgets_moments=True))
        index = (job.step - context.step) * context.setup.num_microbatches + job.index
        current.routes[index] = self._worker.route_of(index)
        if not current.has_begun:
            current.began_cold = self._is_cold
        current.has_begun = True
        current.has_gradient |= job.kind in COUNTED
        current.running[job.number] = current.weights

    def computed(self, event: Computed) -> None:
        """Measure the speed. Before a result of newer weights leaves, send the log that has led to them."""
        current = self._round
        if current is None:
            return
        self._meter.add(event, senders_set_pace=self._senders_set_pace)
        if self._meter.microbatch_s:
            self._worker.tokens_per_s = self._context.setup.tokens_per_microbatch / self._meter.microbatch_s
        self._worker.tell_speed(SUDDEN_CHANGE)
        self._met = current.running.pop(event.job.number, None)
        if self._met is not None and self._met.place != current.logged_place:
            self._send_log(current, self._met.place)

    @property
    def _senders_set_pace(self) -> bool:
        reported = self._context.plan.reported
        return not (reported and reported.profile.down_bytes_per_s)

    def after_result(self) -> None:
        """It may have been the round's last one."""
        self._met = None
        if self._round is not None:
            self._close_if_drained(self._round)

    def counted(self, index: int, loss: float) -> None:
        """Log the backward pass."""
        context = self._context
        current = self._round
        if current is None:
            return
        current.awaited.discard(index)
        has_loss = context.me.stage == context.last_stage
        for passes in self._open_logs(current):
            passes.counted.append(index)
            if has_loss:
                passes.forwards.append(index)
                passes.losses.append(loss)
        # The leader believes that a microbatch is done only when it has the loss. Envelopes are dear, so they gather.
        delay_s = context.mesh.rules.report_delay * context.setup.heartbeat_s
        if has_loss and not (delay_s and current.awaited):
            self._send_log(current)
        elif has_loss and not context.timeouts.is_running(("pass_log",)):
            context.timeouts.after(context.now, ("pass_log",), delay_s, "")

    def passing_on(self, message: Forward, event: Computed, loss: float) -> None:
        """Log a forward pass, and tell the leader the loss of a validation."""
        context = self._context
        if self._round is not None and self._met is not None and event.job.kind is JobKind.FORWARD:
            self._round.forwarded.add(message.index)
            for passes in self._open_logs(self._round):
                passes.forwards.append(message.index)
        if self._round is not None and event.job.kind is JobKind.EVALUATE:  # an origin could forge the loss
            done = MicrobatchDone(message.step_id, message.index, message.purpose, loss, message.route)
            self._round.validated[message.index] = done
            context.send(context.leader.peer_id, done)

    def forgotten(self, index: int) -> None:
        """It is dropped for good."""
        if self._round is not None:
            self._worker.queue.unstash(*self._context.place(index))
            self._worker.watch.dropped(index)

    # Inner steps

    @property
    def inner_steps(self) -> int:
        """A result may have met older weights than the newest."""
        if self._round is None or self._round.is_void:
            return 0
        return (self._met or self._round.weights).inner_steps

    def follow_plan(self) -> None:
        """The step's last microbatch here may have been dropped."""
        self._end_step_if_done()

    def after_count(self) -> None:
        """It may have been the step's last microbatch here."""
        self._end_step_if_done()

    def _end_step_if_done(self) -> None:
        context = self._context
        current = self._round
        flow = context.plan.flow
        if current is None or flow is None:
            return
        place = min(current.awaited, default=flow.released) // context.setup.num_microbatches
        if place <= current.weights.place or context.plan.validates or current.is_void:
            return
        if current.has_gradient:
            self._worker.queue.inner_step(context.step + current.weights.place, drops_rest=True)
        self.fade_speed(has_worked=current.has_gradient)
        current.weights = _Weights(place, current.weights.inner_steps + current.has_gradient)
        current.has_gradient = False
        self._worker.tell_speed(NOTABLE_CHANGE)

    def fade_speed(self, *, has_worked: bool) -> None:
        """A member may be without work for days, so its assumed speed stops at the best that it has had."""
        self._best_speed = max(self._best_speed, self._worker.tokens_per_s)
        self._meter.fade()
        if not has_worked:
            self._worker.tokens_per_s = min(PROBE_GROWTH * self._worker.tokens_per_s, self._best_speed)

    # The log

    def _open_logs(self, current: _Round) -> tuple[_Passes, _Passes]:
        return current.log.setdefault(current.logged_place, _Passes()), current.unsent

    def _close_if_drained(self, current: _Round) -> None:
        flow = self._context.plan.flow
        if flow is not None and flow.is_over and not (current.running or current.is_closed):
            current.is_closed = True
            self._worker.watch.drained()
            self._send_log(current)

    @on_timer("pass_log")
    def send_losses(self, timer: str, text: str) -> None:
        """Send the losses that have gathered."""
        if self._round is not None:
            self._send_log(self._round)

    def _send_log(self, current: _Round, next_place: int | None = None) -> None:
        context = self._context
        context.timeouts.cancel(("pass_log",))
        message = self._message(current, max(0, current.logged_place), current.unsent)
        current.unsent = _Passes()
        if next_place is not None:
            current.logged_place = next_place
            message = replace(message, newest_place=next_place)
        # Nobody asks a member without work for a missing log, such as the one that it has sent while it had no seat.
        for log in self._whole_log(current) if current.is_void else [message]:
            if context.mesh.rules.repeats_messages:
                context.send(context.leader.peer_id, log)
            else:
                context.send_voters(log)

    def _whole_log(self, current: _Round) -> list[PassLog]:
        return [self._message(current, place, passes) for place, passes in current.log.items() or [(0, _Passes())]]

    def _message(self, current: _Round, place: int, passes: _Passes) -> PassLog:
        context = self._context
        return PassLog(
            step_id=context.step_id,
            opening=current.opening,
            process=(context.me.generation, context.process.restart_count),
            place=place,
            forwards=tuple(passes.forwards),
            counted=tuple(passes.counted),
            losses=tuple(passes.losses),
            total=sum(len(logged.forwards) + len(logged.counted) for logged in current.log.values()),
            newest_place=max(0, current.logged_place),
            is_cold=current.began_cold if current.has_begun else self._is_cold,
            is_closed=current.is_closed,
            is_void=current.is_void,
        )

    def credited_work(self, order: StartAveraging) -> Work | None:
        """Return what the receipt is about: the routes, without the replicas that get no credit for them."""
        if self._round is None:
            return self._worker.seen_work()
        routes = {index: list(self._round.routes[index]) for index in self._worker.counted}
        for stage, gap in order.gaps.items():
            for index, route in routes.items():
                if has_bit(gap, index):
                    route[stage] = ""
        me = self._context.me
        return seen_work(me.peer_id, me.stage, routes, whole_routes=me.stage == self._context.last_stage)


# A replica's own speed while microbatches are always under way. Pure.


CROSSINGS = {JobKind.FORWARD: 0.5, JobKind.BACKWARD: 0.5, JobKind.LOSS: 1.0, JobKind.EVALUATE: 0.5}
"""The share of a microbatch's traffic that goes with each kind of pass."""
FADE = 0.75
"""The weight of earlier measurements after a step."""
SENDERS_PACE = 2.0
"""Tensors take up to this many times as long to arrive because their senders also send to others. If that counted
against the receiver, one that got less work would seem slower, and get still less."""


class SpeedMeter:
    """Credits each pass with its share of a microbatch.

    Counting only finished microbatches would make a replica seem slow whenever many are in flight. Routes that follow
    such noise leave a third of a deep pipeline idle.
    """

    def __init__(self, schedule: PipelineSchedule) -> None:
        self._schedule = schedule
        self._computed = 0.0
        self._crossed = 0.0
        self._busy_s = 0.0
        self._upload_s = 0.0
        self._download_s = 0.0

    def add(self, event: Computed, *, senders_set_pace: bool = False) -> None:
        """Take the times of a pass. `senders_set_pace`: this replica's downlink is not known to be full."""
        self._computed += self._schedule.cost(event.job.kind)
        self._crossed += CROSSINGS.get(event.job.kind, 0.0)
        self._busy_s += event.seconds
        self._upload_s += event.upload_seconds
        self._download_s += event.download_seconds / SENDERS_PACE if senders_set_pace else event.download_seconds

    def fade(self) -> None:
        """Let earlier passes count less."""
        self._computed *= FADE
        self._crossed *= FADE
        self._busy_s *= FADE
        self._upload_s *= FADE
        self._download_s *= FADE

    @property
    def microbatch_s(self) -> float:
        """The time of a microbatch on the device or on a link, whichever is longer; 0 before a whole one."""
        if self._crossed < 1:
            return 0.0
        return max(self._busy_s / self._computed, self._upload_s / self._crossed, self._download_s / self._crossed)
