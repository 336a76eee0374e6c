"""What a participant and its driver do with a committed step: the product's classes, without Ray, links and shards."""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from actors.interface.clock import Clock
from actors.participant.event_log import EventLog
from benchmarks.soak.recorded_run import STEP_S, RecordedRun
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.files import write_atomic
from orchestrator.run.monitoring.commit_order import CommitOrder
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.report.totals import StepFigures
from orchestrator.telemetry.sinks.recorder import MIN_REPORT_INTERVAL_S, Recorder
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.telemetry.terminal.progress import make_progress

START = 1_760_000_000.0


class RunClock:
    """The time of the run, which only steps advance."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        """Return the seconds since the start."""
        return self.now

    def wall(self) -> float:
        """Return the Unix time."""
        return START + self.now


class Processes:
    """A participant, the driver that polls it, and a control that keeps a line of every step.

    Args:
        folder: of the report.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._recorded = RecordedRun()
        self._clock = RunClock()
        self._write_clock = RunClock()
        self._log = EventLog("amber-otter0", Clock(self._clock.monotonic, self._clock.wall))
        self._order = CommitOrder(0)
        self._event = 0
        self._slot = 0
        self._terminal = Path(os.devnull).open("w")  # noqa: SIM115  `close` closes it
        report = Report("soak", "scripts/bench soak", clock=self._clock.wall)
        self._telemetry = Telemetry(report, clock=self._clock.wall)
        self._telemetry.add("report", lambda: Recorder(report, folder, clock=self._write_clock.monotonic))
        self._telemetry.add("progress", lambda: make_progress("lines", PlainConsole(file=self._terminal)))
        self._kept: list[str] = []
        self.held = {"participant": self._log, "driver": (self._order, self._telemetry), "control": self._kept}
        """What holds the state of each."""
        self.nanoseconds: Counter[str] = Counter()
        """Processor time of each, so far."""

    @property
    def steps(self) -> int:
        """Number of committed steps."""
        return self._recorded.step

    def step(self, *, writes_report: bool) -> None:
        """Commit a step; `writes_report`: the interval between two writes of the report has passed."""
        step = self._recorded.next()
        log = self._log
        order = self._order
        telemetry = self._telemetry
        self._clock.now += STEP_S
        self._write_clock.now += MIN_REPORT_INTERVAL_S * writes_report
        with self._timed("participant"):
            log.decisions.append(step.proven)
            log.records.append(step.record)
            for event in step.events:
                log.add(event)
            sent = pickle.dumps(log.news(None, order.era, order.step, self._event, self._slot))  # as Ray does
        with self._timed("driver"):
            answer = pickle.loads(sent)
            order.add(answer.records)
            for proven in answer.decisions:
                self._slot = proven.decision.slot
                telemetry.decided(proven)
            for number, told in answer.events:
                self._event = number
                telemetry.event(told)
            for record in order.due(self._clock.now):
                telemetry.commit(record)
            telemetry.status(step.status)
        with self._timed("control"):
            self._kept.append(json.dumps(StepFigures.of(step.record)))
            if writes_report:
                write_atomic(self.folder / "control.json", json.dumps(self._kept))

    @contextlib.contextmanager
    def _timed(self, who: str) -> Iterator[None]:
        began = time.process_time_ns()
        yield
        self.nanoseconds[who] += time.process_time_ns() - began

    def close(self) -> None:
        """End the run. Raises RuntimeError unless its report counts every step, as the figures then mean nothing."""
        self._telemetry.finish("finished")
        self._terminal.close()
        (self.folder / "control.json").unlink(missing_ok=True)
        if problem := self._telemetry.report_problem:
            raise RuntimeError(f"The report was not written: {problem}")
        if (counted := json.loads((self.folder / "report.json").read_text())["totals"]["steps"]) != self.steps:
            raise RuntimeError(f"The report counts {counted} of {self.steps} steps.")
