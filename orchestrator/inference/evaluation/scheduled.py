"""Starts the evaluations of `telemetry.eval_tasks` on their schedule, one at a time, and reports their results.

Each is a process of its own (`orchestrator.inference.evaluation.while_training`), so that a task can neither
block the driver nor keep memory in it. Those here ask the stages; `of_checkpoints` has those on one's own cluster.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from pydantic import TypeAdapter

from actors.inference.serving.grants import ScoreRules
from actors.inference.serving_setup import score_rules
from actors.interface.spec import ParticipantSections
from actors.interface.status import MeshStatus, RunPhase
from actors.run_events.base import RunEvent
from checkpoint.sealing.format.keys import PrivateKey
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.environment.output.evaluations import Figure, add_figures
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.telemetry.config import is_task_name
from orchestrator.telemetry.incidents.evaluations import Evaluated, EvaluationFailed, EvaluationSkipped
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.trustees.key_folder import played_keys

PROGRAM = (sys.executable, "-m", "orchestrator.inference.evaluation.while_training")
LOG = "evaluation.log"
"""The file in the report's folder with what the newest evaluation has printed."""
MAX_HOURS = 12
"""An evaluation that takes longer is ended, so that one that hangs does not prevent all later ones."""


@dataclass(frozen=True)
class Job:
    """What an evaluation is to do. Without `trustees`, scores need no grant."""

    run_id: str
    tasks: list[str]
    limit: int = 0
    owner: str = ""
    training: str = ""
    trustees: tuple[str, ...] = ()
    grant: str = ""
    """A club member's standing grant, which takes the place of those that `trustees` would sign."""
    checkpoint: str = ""
    """The folder of the checkpoint to load. Empty: the stages are asked."""
    field: str = ""
    """With a checkpoint: the field of the files that has their texts."""


@dataclass(frozen=True)
class Result:
    """The figures, and the first and the last commit that have answered; or why there are none."""

    figures: list[Figure] = field(default_factory=list)
    first_commit: int = 0
    commit: int = 0
    problem: str = ""


def trustee_keys(trustees: Sequence[str]) -> list[PrivateKey]:
    """Return the keys of those of a run's trustees that this machine plays."""
    return [one.key for one in played_keys() if str(one.key.public) in trustees]


def check_tasks(config: RunConfig, *, reads_files: bool = True) -> None:
    """Raise ConfigError if the stages would not answer `telemetry.eval_tasks`, or this machine cannot read them."""
    tasks = config.telemetry.eval_tasks
    if not (config.serve.while_training or (config.checkpoint.evaluated_every and config.site.starts_all)):
        raise ConfigError(
            "With trustees or other sites, telemetry.eval_tasks asks the stages while they train, so it needs "
            "serve.while_training=true."
        )
    missing = [one for one in tasks if os.path.isabs(one) and "*" not in one and not os.path.exists(one)]
    if missing and reads_files:
        raise ConfigError(f"telemetry.eval_tasks names the file {missing[0]}, which does not exist.")
    needs_harness = any(is_task_name(one) or one.endswith((".yaml", ".yml")) for one in tasks)
    if needs_harness and importlib.util.find_spec("lm_eval") is None:
        raise ConfigError("telemetry.eval_tasks needs lm-evaluation-harness: install the extra `eval`.")


def evaluation_job(config: RunConfig, standing_grant: Callable[[], str] | None = None) -> Job:
    """Return the job of a run with resolved settings. Raises ConfigError if it could never be done.

    `standing_grant` returns the grant of a machine that has one in place of the trustees' keys.
    """
    tasks = config.telemetry.eval_tasks
    if not config.site.trains:
        raise ConfigError("telemetry.eval_tasks is for `tessera train`. Evaluate this run with `tessera eval --run`.")
    check_tasks(config)
    if config.serve.published:
        raise ConfigError(
            "telemetry.eval_tasks would score the finished version: the host sets serve.while_training=true."
        )
    rules = score_rules(ParticipantSections(**ParticipantSections.taken_from(config)))
    if rules.is_head_public:
        rules = ScoreRules()
    elif standing_grant is not None:
        return Job(config.run_id, tasks, config.telemetry.eval_limit, grant=standing_grant())
    elif not rules.trustees:
        raise ConfigError(
            "telemetry.eval_tasks needs scores of the stages, which only trustees can grant: set "
            "checkpoint.trustees=[owner], or serve.while_training=false to evaluate the checkpoints."
        )
    elif (keys := len(trustee_keys(rules.trustees))) < rules.threshold:
        raise ConfigError(
            f"telemetry.eval_tasks needs grants of {rules.threshold} of the trustees, and this machine has the keys of "
            f"{keys}. Evaluate checkpoints with `tessera eval` instead."
        )
    return Job(config.run_id, tasks, config.telemetry.eval_limit, rules.owner, rules.training, rules.trustees)


class EvaluationProcesses:
    """Runs one evaluation at a time, and reports its result. Only `wait` waits, and nothing raises.

    Args:
        folder: of the report.
        report: takes the events.
        program: the command of an evaluation.
        clock: in seconds.
    """

    def __init__(
        self,
        folder: Path,
        report: Callable[[RunEvent], None],
        program: Sequence[str] = PROGRAM,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folder = folder
        self._report = report
        self._program = program
        self._clock = clock
        self._running: _Running | None = None

    @property
    def is_running(self) -> bool:
        """Whether an evaluation has begun, and is not reported yet."""
        return self._running is not None

    def poll(self) -> None:
        """Report an evaluation that has ended, or has taken too long."""
        running = self._running
        if running is not None and running.process.poll() is not None:
            self._end(running, f"its process has failed; see {LOG}")
        elif running is not None and self._clock() - running.began > MAX_HOURS * 3600:
            self._end(running, f"it was ended after {MAX_HOURS} hours")

    def wait(self) -> None:
        """Wait until `poll` has something to report."""
        if (running := self._running) is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                running.process.wait(running.began + MAX_HOURS * 3600 + 1 - self._clock())

    def close(self) -> None:
        """End the evaluation under way."""
        if self._running is not None:
            self._end(self._running, "the run has ended first")

    def _start(self, job: Job, commit: int) -> None:
        try:
            with contextlib.ExitStack() as files, (self._folder / LOG).open("wb") as log:
                output = files.enter_context(tempfile.TemporaryFile())
                # In a session of its own, Ctrl+C reaches only the driver.
                process = subprocess.Popen(
                    self._program, 0, stdin=subprocess.PIPE, stdout=output, stderr=log, cwd=ROOT, start_new_session=True
                )
                files.pop_all()
        except OSError as error:
            self._report(EvaluationFailed(commit, str(error)))
            return
        self._running = _Running(process, output, commit, self._clock())
        assert process.stdin is not None
        with contextlib.suppress(OSError):  # it has ended already, which the next look reports
            process.stdin.write(TypeAdapter(Job).dump_json(job) + b"\n")

    def _end(self, running: _Running, otherwise: str) -> None:
        """Report the result of an evaluation, or why it has none."""
        self._running = None
        with running.process, running.output:
            running.process.kill()
            running.output.seek(0)
            try:
                result = TypeAdapter(Result).validate_json(running.output.read())
            except ValueError:
                result = Result(problem=otherwise)
        if result.problem:
            self._report(EvaluationFailed(running.commit, result.problem.rstrip(".")))
            return
        with contextlib.suppress(OSError):  # the event has the figures, too
            add_figures(self._folder, result.figures)
        self._report(Evaluated(result.first_commit, result.commit, tuple(result.figures)))


class ScheduledEvaluations(EvaluationProcesses):
    """The driver calls `look` with each status, and `close` before it ends the participants. Neither waits or raises.

    Args:
        job: what each evaluation does.
        every: one is due whenever the run passes a multiple of this many steps.
        first_commit: with which the run begins.
        folder: of the report.
        report: takes the events.
        program: the command of an evaluation.
        clock: in seconds.
    """

    def __init__(
        self,
        job: Job,
        every: int,
        first_commit: int,
        folder: Path,
        report: Callable[[RunEvent], None],
        program: Sequence[str] = PROGRAM,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(folder, report, program, clock)
        self._job = job
        self._every = every
        self._period = first_commit // every

    def look(self, status: MeshStatus) -> None:
        """Report an evaluation that has ended, and start one that is due."""
        self.poll()
        if status.phase != RunPhase.TRAINING or status.latest is None:
            return
        commit = status.latest.commit  # `status.commit` is 0 while that participant loads its state
        is_due = commit // self._every > self._period
        self._period = commit // self._every  # it falls with a rollback
        if is_due and self._running is None:
            self._start(self._job, commit)
        elif is_due and self._running is not None and not self._running.has_delayed:
            self._running.has_delayed = True
            self._report(EvaluationSkipped(self._running.commit))


@dataclass
class _Running:
    process: subprocess.Popen[bytes]
    output: IO[bytes]
    commit: int
    began: float
    has_delayed: bool = False
    """Whether a later evaluation was skipped for it."""


class Evaluations(Feature):
    """Runs `telemetry.eval_tasks` on their schedule. Raises ConfigError."""

    def __init__(self, context: DriverContext, standing_grant: Callable[[], str] | None = None) -> None:
        super().__init__(context)
        self._job = evaluation_job(context.config, standing_grant)
        self._schedule: ScheduledEvaluations | None = None

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Count from the newest step, so that a replaced driver does not repeat an evaluation."""
        context = self.context
        first = max(config.checkpoint.first_commit, context.telemetry.last_commit)
        every = config.telemetry.eval_every
        self.close()
        self._schedule = ScheduledEvaluations(self._job, every, first, context.folder, context.telemetry.report)

    def status(self, status: MeshStatus) -> None:
        """Report an evaluation that has ended, and start one that is due."""
        if self._schedule is not None:
            self._schedule.look(status)

    def close(self) -> None:
        """End the evaluation under way."""
        if self._schedule is not None:
            self._schedule.close()
