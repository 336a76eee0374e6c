"""When a replica takes its inner steps in an exact round.

A replica takes its inner steps without an instruction from the leader: each plan has microbatches
of one step. That step is over when the replica has counted those that pass it, or when work of another step arrives.
It has at most n inner steps after the round's n-th step. Suppose that a replica is lost in step 3, and its
microbatches of steps 1 and 2 are repeated. A replica with two inner steps already adds them all to its third one,
while one that starts from the round's first weights takes an inner step for each.
"""

from __future__ import annotations

from actors.steps.consensus.planned_route import PlanNumber
from actors.steps.pipeline.messages import Forward
from actors.steps.rounds.exact_work import ExactWork
from actors.steps.rounds.work import Worker
from actors.steps.shared.shard_jobs import (
    Purpose,
)
from actors.steps.shared.step_state import StepContext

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


class LocalWork(ExactWork):
    """Takes an inner step when the plans turn to another step. It also serves the run's steps that are not local."""

    def __init__(self, context: StepContext, worker: Worker) -> None:
        super().__init__(context, worker)
        self._inner_steps = InnerSteps()

    def cleared(self) -> None:
        """The shards have the weights with which the round began."""
        self._inner_steps = InnerSteps()

    def follow_plan(self) -> None:
        """A plan has the microbatches of one step."""
        if (first := self._context.plan.first_index) is not None:
            self._follow_step(self._context.plan.last_plan, first)
        self._end_step_if_done()

    def paused(self) -> None:
        """The export takes the last inner step."""
        self._inner_steps.was_exported |= self._is_local and bool(self._worker.counted)

    def arrived(self, message: Forward) -> None:
        """Work of another step ends the present one."""
        if message.purpose is Purpose.TRAIN and not message.route.holders:  # such repeats join the last step
            self._follow_step(message.route.plan, message.index)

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
