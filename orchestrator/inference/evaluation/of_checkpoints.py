"""Evaluates the checkpoints of a run on its owner's cluster, on the driver's processor, while the run trains on.

The scores are those of `tessera eval` for one step, and the stages neither answer requests nor need a grant.
`checkpoint.evaluated` says which checkpoints wait, and keeps them until they are done.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from actors.interface.status import MeshStatus
from actors.run_events.base import RunEvent
from checkpoint.catalog import CatalogEntry, CheckpointState
from checkpoint.config import CheckpointConfig
from checkpoint.evaluated import FILE, evaluated_commit, mark_evaluated, waiting_checkpoints
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.retention import RetentionPolicy, clean_up_run, recent_catalog
from checkpoint.storage.store import Store
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.inference.evaluation.scheduled import PROGRAM, EvaluationProcesses, Job, check_tasks
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.telemetry.incidents.evaluations import CheckpointsNotEvaluated, EvaluationFailed
from orchestrator.telemetry.records.genesis import Genesis
from sharding.limits import total_memory
from sharding.plan.frozen_sizes import weight_bytes
from sharding.plan.partition import whole_stage

FP32 = 4


class CheckpointQueue(EvaluationProcesses):
    """The driver calls `look` with each status, `finish` after the last step, and `close`. Only `finish` waits.

    Args:
        job: what each evaluation does.
        rules: of the run's store.
        folder: of the report.
        report: takes the events.
        program: the command of an evaluation.
    """

    def __init__(
        self,
        job: Job,
        rules: CheckpointConfig,
        folder: Path,
        report: Callable[[RunEvent], None],
        program: Sequence[str] = PROGRAM,
    ) -> None:
        super().__init__(folder, report, program)
        self._job = job
        self._rules = rules
        self._store = Store.open(rules.url)
        self._evaluated = rules.first_commit
        self._era = 0
        self._commit: int | None = None
        """That of the evaluation under way."""

    def begin(self, *, continues: bool) -> None:
        """Begin after the run's first commit, or where an earlier driver or launch has stopped if it `continues`."""
        with contextlib.suppress(StoreError):
            self._evaluated = evaluated_commit(self._store, self._rules) if continues else self._evaluated
        self._mark(self._evaluated)

    def look(self, status: MeshStatus) -> None:
        """Report an evaluation that has ended, and start the next one if its checkpoint exists."""
        self._take_result()
        if status.latest is None or self.is_running:
            return
        commit = status.latest.commit
        if status.latest.era > self._era:  # the steps that a rollback repeats are evaluated again
            self._era = status.latest.era
            self._mark(min(commit, self._evaluated))
        if commit // self._rules.evaluated_every > self._evaluated // self._rules.evaluated_every:
            with contextlib.suppress(StoreError):  # the participants report it, and the next look tries again
                waiting = waiting_checkpoints(self._catalog(), self._rules, self._evaluated)
                if waiting and waiting[0].commit <= commit:
                    self._evaluate(waiting[0])

    def finish(self) -> None:
        """Evaluate the checkpoints that still wait, and the last one. Then retention may delete them."""
        self.wait()
        self._take_result()
        try:
            while (id := self._next_at_end()) is not None:
                self._evaluate(id)
                self.wait()
                self._take_result()
            clean_up_run(self._store, self._rules, self._job.run_id, time.time(), ())
            self._store.delete([FILE])
        except StoreError as error:
            self._report(EvaluationFailed(self._evaluated, str(error).rstrip(".")))

    def _next_at_end(self) -> CheckpointId | None:
        found = self._catalog()
        last = max((one.id for one in found if one.state is CheckpointState.GOOD), default=None)
        if last is None or last.commit <= self._evaluated:
            return None
        waiting = waiting_checkpoints(found, self._rules, self._evaluated)
        return next((id for id in waiting if id.commit <= last.commit), last)

    def _catalog(self) -> list[CatalogEntry]:
        return recent_catalog(self._store, RetentionPolicy.of(self._rules))

    def _evaluate(self, id: CheckpointId) -> None:
        every = self._rules.evaluated_every
        first_due = (self._evaluated // every + 1) * every
        if first_due + every <= id.commit:
            self._report(CheckpointsNotEvaluated(first_due, (id.commit // every - 1) * every))
        self._commit = id.commit
        self._start(replace(self._job, checkpoint=f"{self._rules.url.rstrip('/')}/{id.folder}"), id.commit)

    def _take_result(self) -> None:
        self.poll()
        if self._commit is not None and not self.is_running:
            self._mark(self._commit)
            self._commit = None

    def _mark(self, commit: int) -> None:
        self._evaluated = commit
        with contextlib.suppress(StoreError):  # some checkpoints then stay for longer
            mark_evaluated(self._store, commit)


class CheckpointEvaluations(Feature):
    """Runs `telemetry.eval_tasks` on the run's checkpoints. Raises ConfigError."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        check_tasks(context.config)
        _check_memory(context.config)
        self._queue: CheckpointQueue | None = None

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Go on with what waits, if the run has started again or has had another driver."""
        context = self.context
        job = Job(config.run_id, config.telemetry.eval_tasks, config.telemetry.eval_limit, field=config.data.field)
        self.close()
        self._queue = CheckpointQueue(job, config.checkpoint, context.folder, context.telemetry.report)
        self._queue.begin(continues=context.has_attached or config.checkpoint.is_restart)

    def status(self, status: MeshStatus) -> None:
        """Report an evaluation that has ended, and start one that is due."""
        if self._queue is not None:
            self._queue.look(status)

    def finish(self) -> None:
        """Wait for the scores of the final model. The run has finished, also if the user does not wait."""
        assert self._queue is not None
        self.context.notify("Waiting for the last evaluations. Ctrl+C skips them.")
        with contextlib.suppress(KeyboardInterrupt):
            self._queue.finish()

    def close(self) -> None:
        """End the evaluation under way."""
        if self._queue is not None:
            self._queue.close()


def _check_memory(config: RunConfig) -> None:
    needed = weight_bytes(config.model, whole_stage(config.model), FP32, on_gpu=False).total
    if needed > total_memory():
        raise ConfigError(
            f"telemetry.eval_tasks loads the model beside the driver, which takes {needed / 1e9:,.0f} GB, and this "
            f"machine has {total_memory() / 1e9:,.0f} GB. To ask the stages instead, set serve.while_training=true "
            "and checkpoint.trustees=[owner]."
        )
