"""Measures a replica's speed in an exact round, and says for which work the replica gets credit.

An *exact* round drops no microbatch. `StageWorker` calls these methods as jobs finish. The speed is the counted tokens
over the time of the busiest resource (shards, uplink or downlink), and the leader divides the next step's work by it.

A microbatch whose route changes starts again at its origin. A stage that has counted it computes it again, but does
not count it again. In a large round, any replica can compute it in that one's place; see `PlannedRoute.holders`.
"""

from __future__ import annotations

import math

from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.consensus.receipts import Work
from actors.steps.pipeline.messages import Forward, MicrobatchDone
from actors.steps.rounds.work import PROBE_GROWTH, RoundWork, Worker
from actors.steps.shared.events import Computed
from actors.steps.shared.shard_jobs import (
    JobKind,
    Purpose,
)
from actors.steps.shared.step_state import StepContext


class ExactWork(RoundWork):
    """Measures the speed of a replica. All its work gets credit."""

    def __init__(self, context: StepContext, worker: Worker) -> None:
        super().__init__(context, worker)
        self._tokens = 0
        self._busy = 0.0
        self._uploading = 0.0
        self._downloading = 0.0
        self._validated: dict[int, MicrobatchDone] = {}
        """On the last stage, what the leader was told of each validation microbatch."""

    def after_plan(self) -> None:
        """Send the validation losses again, because a leader misses results during a vote, and a new one has none."""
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

    def credited_work(self, order: StartAveraging) -> Work | None:
        """Return all that this replica has counted, since an exact round credits all work."""
        return self._worker.seen_work()

    def awaits_plan(self, message: Forward) -> bool:
        """Whether an activation has to wait for its plan. It may overtake the plan unless the run tolerates liars."""
        return bool(self._context.view.tolerated) and message.route.plan > self._context.plan.last_plan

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

    def _learn_speed(self) -> None:
        if self._tokens and self._busy > 0:
            self._worker.tokens_per_s = self._tokens / max(self._busy, self._uploading, self._downloading)

    def fade_speed(self, *, has_worked: bool) -> None:
        """Halve the weight of earlier measurements.

        A replica without work is assumed to be a little faster each step, so that it gets work and is measured again.
        """
        if not has_worked:
            self._worker.tokens_per_s *= PROBE_GROWTH
        self._tokens //= 2
        self._busy /= 2
        self._uploading /= 2
        self._downloading /= 2

    def slowed_to(self, tokens_per_s: float) -> None:
        """Take the leader's estimate that this replica has become this slow, and forget faster times. 0 is ignored.

        The replica cannot measure that itself: the microbatches that are slow are taken from it before they are done.
        """
        if 0 < tokens_per_s < (self._worker.tokens_per_s or math.inf):
            self._worker.tokens_per_s = tokens_per_s
            self._tokens = self._context.setup.tokens_per_microbatch
            self._busy = self._tokens / tokens_per_s
            self._uploading = 0.0
            self._downloading = 0.0
