"""Jobs on their way into this participant's shards, in the order of the run's schedule.

`StageWorker` adds a job for each pass whose input has arrived. The shards get at most `MAX_RUNNING` jobs at a time, so
that a more urgent job can still overtake the waiting ones. With the zero-bubble schedule, the weight gradients of a
microbatch are a job of their own, and its activations stay *stashed* until that job runs.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from itertools import count

from actors.steps.pipeline.schedules import MAX_RUNNING, SCHEDULES
from actors.steps.shared.effects import Compute, InnerStep
from actors.steps.shared.shard_jobs import Job, JobKind, Payload, Purpose
from actors.steps.shared.step_state import StepContext


class ShardQueue:
    """Gives jobs to the shards, unless it is paused."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._schedule = SCHEDULES[context.setup.train.schedule]
        self._waiting: list[tuple[int, int, Job]] = []
        """Urgency, number and job, as a heap."""
        self._weights: deque[Job] = deque()
        """Weight gradients that are still to be computed."""
        self._stashed: set[tuple[int, int]] = set()
        """Microbatches whose activations the shards keep."""
        self._running: set[int] = set()
        self._numbers = count(1)
        self._first = 1
        """Jobs with lower numbers were discarded."""
        self.paused = False
        """While averaging, no microbatch may be counted."""
        self.given: Callable[[Job], None] = lambda job: None
        """Called with each job just before the shards get it."""

    def add(
        self, kind: JobKind, index: int, purpose: Purpose, payload: Payload, *, counts: bool = True, to: str = ""
    ) -> int:
        """Queue a job for a microbatch that is numbered through the round; return the job's number.

        to: the peer that gets the job's tensor, if there is one.
        """
        number = next(self._numbers)
        step, index = self._context.place(index, purpose)
        reader = self._context.paths.reader(to, step)
        traces = self._context.faults.traces_values
        job = Job(
            kind, step, index, purpose, payload, number, counts, tests_values=True, reader=reader, traces_values=traces
        )
        if kind is JobKind.WEIGHTS:
            self._weights.append(job)
        else:
            late = (kind is JobKind.BACKWARD) != self._schedule.backward_first
            heapq.heappush(self._waiting, (int(late), number, job))
        self.start()
        return number

    def start(self) -> None:
        """Give the shards as many jobs as they may have."""
        if self._context.process.is_interrupted:  # the snapshot would have to wait for them
            return
        while len(self._running) < MAX_RUNNING and not self.paused and (job := self._next()) is not None:
            self._give(job)

    @property
    def is_busy(self) -> bool:
        """Whether the shards have a job that has not ended."""
        return bool(self._running)

    def _next(self) -> Job | None:
        """Remove and return the next job. Weight gradients go last, but before they take more memory than the
        activations of all microbatches that may be in flight."""
        full = len(self._stashed) >= self._context.setup.max_in_flight
        # With a full stash, a weight job goes before any pass but a backward one.
        if self._waiting and not (self._weights and full and self._waiting[0][2].kind is not JobKind.BACKWARD):
            return heapq.heappop(self._waiting)[2]
        # A weight job runs if it goes before the waiting passes, or if the shards would be idle.
        if self._weights and (self._waiting or not self._running):
            return self._weights.popleft()
        return None

    def _give(self, job: Job) -> None:
        context = self._context
        self._running.add(job.number)
        if job.kind is JobKind.WEIGHTS:
            self._stashed.discard((job.step, job.index))
        elif self._schedule.weights_apart and job.purpose is Purpose.TRAIN and job.counts:
            self._stashed.add((job.step, job.index))
        text = (
            f"step {job.step}, {job.purpose} microbatch {job.index}: the shard of {context.me.name} "
            f"(stage {context.me.stage}) did not finish its {job.kind}"
        )
        context.timeouts.start(context.now, ("shard", job.number), "shard", text, MAX_RUNNING)
        self.given(job)
        context.out.append(Compute(job))

    def pause(self) -> None:
        """Begin no more passes. What is left of counted microbatches is computed now."""
        self.paused = True
        self._finish_weights()

    def inner_step(self, step: int, *, drops_rest: bool = False) -> None:
        """Let the shards take an inner step, after all that they have been given and what is left of that."""
        self._finish_weights()
        self._context.out.append(InnerStep(step, drops_rest=drops_rest))

    def _finish_weights(self) -> None:
        while self._weights:
            self._give(self._weights.popleft())

    def end(self, number: int) -> bool:
        """Note that a job has ended; return False if it was not running."""
        if number not in self._running:
            return False
        self._running.remove(number)
        self._context.timeouts.done(self._context.now, ("shard", number), MAX_RUNNING)
        return True

    def end_all(self) -> None:
        """End all running jobs, since the shards are gone."""
        for number in sorted(self._running):
            self.end(number)

    def cancel(self, number: int) -> None:
        """Forget a job if it is still waiting."""
        self._waiting = [waiting for waiting in self._waiting if waiting[1] != number]
        heapq.heapify(self._waiting)

    def unstash(self, step: int, index: int) -> None:
        """Stop counting a dropped microbatch among those whose activations the shards keep."""
        self._stashed.discard((step, index))

    def discard(self) -> None:
        """Forget waiting jobs. Running ones end, but their results do not count."""
        self._waiting.clear()
        self._weights.clear()
        self._stashed.clear()
        self._first = next(self._numbers)

    def counts(self, number: int) -> bool:
        """Whether the result of a job counts: it was not discarded."""
        return number >= self._first
