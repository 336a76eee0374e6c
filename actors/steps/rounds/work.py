"""What a kind of round adds to the passes of a stage: inner steps, the measured speed, and credit."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Protocol

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.evidence import SignedAnswer
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.consensus.proof import Work
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone
from actors.steps.pipeline.shard_queue import ShardQueue
from actors.steps.shared.events import Computed
from actors.steps.shared.part import Part
from actors.steps.shared.shard_jobs import (
    Job,
    JobKind,
    Payload,
    Purpose,
)
from actors.steps.shared.step_state import StepContext

# Where a run that checks work looks at the passes of a stage.


class PassWatch:
    """Checks nothing; `actors.steps.checks.witness` does."""

    def round_opened(self, plan: PlanNumber) -> None:
        """This plan is the first of a round of local steps."""

    def admits(self, message: Forward | Backward, payload: Payload) -> bool:
        """Whether an activation or gradient that the stage expects is computed."""
        return True

    def answered(self, message: Forward, event: Computed, loss: float, inner_steps: int) -> tuple[SignedAnswer, ...]:
        """A pass of the microbatch that came with `message` is computed. Return what travels with its result."""
        return ()

    def dropped(self, index: int) -> None:
        """A microbatch of a flowing round is given up here."""

    def drained(self) -> None:
        """The last pass of a flowing round is computed."""

    def after_checks(self, report: Callable[[], None]) -> None:
        """Call `report` when the step may be committed."""
        report()


# What a kind of round adds to the passes of a stage: inner steps, the measured speed, and credit.


PROBE_GROWTH = 1.25
"""Factor by which the assumed speed of a replica without work grows each step."""


class Worker(Protocol):
    """What a `RoundWork` may use of its `StageWorker`."""

    counted: dict[int, float]
    queue: ShardQueue
    tokens_per_s: float
    watch: PassWatch

    def reset(self) -> None:
        """Discard everything that was counted."""

    def keep_only(self, work: Collection[int]) -> None:
        """Discard everything unless it is just this work."""

    def route_of(self, index: int) -> Route:
        """Return the route of a training microbatch that is here."""

    def seen_work(self) -> Work | None:
        """Return the work of this replica and its neighbours."""

    def tell_speed(self, change: float) -> None:
        """Tell the leader of the speed if that has changed by this factor."""


class RoundWork(Part, ABC):
    """A `StageWorker` calls these methods. The first group reaches every kind, the others only the present one."""

    def __init__(self, context: StepContext, worker: Worker) -> None:
        super().__init__(context)
        self._worker = worker

    # The worker's life. It also passes on the hooks `decided`, `parameters_missing` and `shards_lost`

    def resetting(self) -> None:
        """The work of the round is about to be discarded."""

    def cleared(self) -> None:
        """The worker has forgotten all microbatches."""

    # Orders

    def before_plan(self) -> None:
        """A plan has come. The worker still has the microbatches that it leaves out."""

    @abstractmethod
    def follow_plan(self) -> None:
        """Take an inner step if one is due.

        The worker has by now forgotten the microbatches that the plan leaves out.
        """

    def after_plan(self) -> None:
        """The microbatches that have waited for the plan have begun."""

    def before_average(self, work: Collection[int]) -> None:
        """The leader's order to average credits this replica with these microbatches."""

    def paused(self) -> None:
        """Averaging begins."""

    @abstractmethod
    def credited_work(self, order: StartAveraging) -> Work | None:
        """Return what this replica's receipt is about; None if it cannot sign one."""

    # A microbatch, in the order of the calls

    @abstractmethod
    def awaits_plan(self, message: Forward) -> bool:
        """Whether an activation has to wait for the plan that names its route."""

    def expects(self, message: Forward) -> bool:
        """Whether an activation can still count."""
        return True

    def arrived(self, message: Forward) -> None:
        """An activation is accepted."""

    def given(self, job: Job) -> None:
        """The shards get a job."""

    @abstractmethod
    def computed(self, event: Computed) -> None:
        """The shards have computed a job."""

    @abstractmethod
    def counted(self, index: int, loss: float) -> None:
        """The shards hold a new gradient."""

    def passing_on(self, message: Forward, event: Computed, loss: float) -> None:
        """A result is about to leave."""

    @abstractmethod
    def after_count(self) -> None:
        """With local steps: the result of a counted pass has left, so an inner step may be due."""

    def after_result(self) -> None:
        """All that follows from a result is done."""

    def forgotten(self, index: int) -> None:
        """A training microbatch has lost its route."""

    @property
    @abstractmethod
    def inner_steps(self) -> int:
        """How many this replica has taken in the round; for a result, how many came before its pass."""

    # Speed

    @abstractmethod
    def fade_speed(self, *, has_worked: bool) -> None:
        """Let older measurements count less."""

    def slowed_to(self, tokens_per_s: float) -> None:
        """The leader estimates that this replica has become so slow; 0 says nothing."""


# A replica's inner steps and speed in an exact round.
#
# A microbatch whose route changes starts again at its origin. A stage that has counted it computes it again, but does
# not count it again. In a large round, any replica can compute it in that one's place; see `PlannedRoute.holders`.
#
# With local steps, a replica takes its inner steps without an instruction from the leader: each plan has microbatches
# of one step. That step is over when the replica has counted those that pass it, or when work of another step arrives.
# It has at most n inner steps after the round's n-th step. Suppose that a replica is lost in step 3, and its
# microbatches of steps 1 and 2 are repeated. A replica with two inner steps already adds them all to its third one,
# while one that starts from the round's first weights takes an inner step for each.


SPEED_CHANGE = 1.2
"""Within a round of local steps, the leader is told when the speed has changed by this factor."""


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


class ExactWork(RoundWork):
    """Takes an inner step when the plans turn to another step."""

    def __init__(self, context: StepContext, worker: Worker) -> None:
        super().__init__(context, worker)
        self._inner_steps = InnerSteps()
        self._tokens = 0
        self._busy = 0.0
        self._uploading = 0.0
        self._downloading = 0.0
        self._validated: dict[int, MicrobatchDone] = {}
        """On the last stage, what the leader was told of each validation microbatch."""

    def cleared(self) -> None:
        """The shards have the weights with which the round began."""
        self._inner_steps = InnerSteps()

    def follow_plan(self) -> None:
        """A plan has the microbatches of one step."""
        if (first := self._context.plan.first_index) is not None:
            self._follow_step(self._context.plan.last_plan, first)
        self._end_step_if_done()

    def after_plan(self) -> None:
        """A leader misses results during a vote, and a new one has none."""
        context = self._context
        for index, done in self._validated.items():
            if done.step_id == context.step_id and context.plan.routes.get((Purpose.VALIDATE, index)) == done.route:
                context.send(context.leader.peer_id, done)

    def passing_on(self, message: Forward, event: Computed, loss: float) -> None:
        """Tell the leader the loss of a validation, since an origin could change it."""
        context = self._context
        if event.job.kind is JobKind.EVALUATE and context.trust.wants_own_losses:
            done = MicrobatchDone(message.step_id, message.index, message.purpose, loss, message.route, event.tally)
            self._validated[message.index] = done
            context.send(context.leader.peer_id, done)

    def paused(self) -> None:
        """The export takes the last inner step."""
        self._inner_steps.was_exported |= self._is_local and bool(self._worker.counted)

    def credited_work(self, order: StartAveraging) -> Work | None:
        """All work gets credit."""
        return self._worker.seen_work()

    def awaits_plan(self, message: Forward) -> bool:
        """Whether an activation has to wait for its plan. It may overtake the plan unless the run tolerates liars."""
        return bool(self._context.view.tolerated) and message.route.plan > self._context.plan.last_plan

    def arrived(self, message: Forward) -> None:
        """Work of another step ends the present one."""
        if message.purpose is Purpose.TRAIN and not message.route.holders:  # such repeats join the last step
            self._follow_step(message.route.plan, message.index)

    def computed(self, event: Computed) -> None:
        """Add up the times."""
        self._busy += event.seconds
        self._uploading += event.upload_seconds
        self._downloading += event.download_seconds
        if event.job.kind is JobKind.WEIGHTS:
            self._learn_speed()

    def counted(self, index: int, loss: float) -> None:
        """Add a counted microbatch to the measured speed. Only whole microbatches count for it."""
        self._tokens += self._context.setup.tokens_per_microbatch
        self._learn_speed()

    def after_count(self) -> None:
        """Count a microbatch for the inner step, and end the step if this was its last one here."""
        self._inner_steps.count()
        self._inner_steps.was_exported |= self._worker.queue.paused  # the export that follows moves the weights
        self._end_step_if_done()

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
                self.fade_speed(has_worked=steps.has_counted)
            self._end_step()
        steps.follow(plan, place)

    def _end_step_if_done(self) -> None:
        """End the step if all its microbatches that pass here are counted. A validation needs the weights unchanged."""
        plan = self._context.plan
        me = self._context.me.peer_id
        if (
            self._inner_steps.place < 0
            or self._inner_steps.plan > plan.last_plan
            or self._worker.queue.paused
            or plan.validates
        ):
            return
        if all(
            purpose is Purpose.TRAIN and (index in self._worker.counted or me not in route.credited)
            for (purpose, index), route in reversed(plan.routes.items())
        ):
            self._end_step()

    def _end_step(self) -> None:
        if self._inner_steps.take():
            self._worker.queue.inner_step(self._context.step + self._inner_steps.place)
        self._worker.tell_speed(SPEED_CHANGE)

    def _learn_speed(self) -> None:
        if self._tokens and self._busy > 0:
            self._worker.tokens_per_s = self._tokens / max(self._busy, self._uploading, self._downloading)

    def fade_speed(self, *, has_worked: bool) -> None:
        """A replica without work is assumed to be a little faster each step, so that it is measured again."""
        if not has_worked:
            self._worker.tokens_per_s *= PROBE_GROWTH
        self._tokens //= 2
        self._busy /= 2
        self._uploading /= 2
        self._downloading /= 2

    def slowed_to(self, tokens_per_s: float) -> None:
        """The leader estimates that this replica has become so slow; 0 says nothing. Forget faster times.

        The replica cannot measure that itself: the microbatches that are slow are taken from it before they are done.
        """
        if 0 < tokens_per_s < (self._worker.tokens_per_s or math.inf):
            self._worker.tokens_per_s = tokens_per_s
            self._tokens = self._context.setup.tokens_per_microbatch
            self._busy = self._tokens / tokens_per_s
            self._uploading = 0.0
            self._downloading = 0.0
