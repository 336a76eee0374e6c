"""What the sinks for wandb, TensorBoard and MLflow share: what is logged, in which order, and to which run.

An experiment tracker may be slow or unreachable, and must not delay the training. So `Telemetry`'s calls only queue
*figures* (names with numbers), and a thread logs them. The *curves* are the tracker's own run, which all starts of a
training continue. The *journals* in the report folders have every step, and fill the gaps; see `step_log`.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from abc import abstractmethod
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.environment.output.shareable import shareable, without_credentials
from orchestrator.telemetry.format.padding import padding_after
from orchestrator.telemetry.incidents.evaluations import Evaluated
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.sinks.base import OutputDelayedError, OutputFailedError
from orchestrator.telemetry.sinks.curves import Curves, curves_path, digest, read_curves, write_curves
from orchestrator.telemetry.sinks.figures import Figures, change_values, evaluation_values, line_values, values
from orchestrator.telemetry.sinks.kinds import Tracker
from orchestrator.telemetry.sinks.step_log import StepLog, has_journaled_steps

log = logging.getLogger("tessera.telemetry")
CLOSE_S = 10.0
"""How long the end of a run waits for a tracker to finish."""
SLOW_CLOSE_S = 120.0
"""How long it waits if nobody has asked it to stop, and the tracker is only slow, as on a busy machine."""
RETRY_S = 5.0
MAX_RETRY_S = 600.0
"""The wait after a failure doubles from the first up to this."""
MAX_QUEUED_STEPS = 10_000
"""The size of the queue. Steps that do not fit are taken from the journal later."""


@dataclass(frozen=True)
class _Row:
    figures: Figures
    is_step: bool
    """Whether the row is a step. Otherwise it is a change of settings or an evaluation."""
    era: int = 0


class TrackerSink(Tracker):
    """Logs to an experiment tracker from a daemon thread behind a bounded queue, so that it cannot delay the run.

    A run that resumes in its checkpoint folder, or joins again, continues the curves. After a failure, the thread
    connects again. Steps that the tracker has missed are taken from the journals. What goes wrong in the thread is
    raised by the next `status`, or by `close`, so that the user is told.

    A subclass implements the abstract methods, which only that thread calls, and which may block or raise. It calls
    this constructor last, because that starts the thread.

    Args:
        run_id: the run's id.
        folder: the folder of its report.
        config: its resolved settings.
        trains: whether it has steps.
        has_server: whether the figures go over a network.
    """

    name: str
    """The tracker's name in messages."""
    is_durable = True
    """Whether the tracker keeps what `_flush` has written, also if this machine's processes are killed."""
    flush_interval_s = 1.0
    """The time in which rows gather for one `_flush` of a durable tracker."""

    def __init__(self, run_id: str, folder: Path, config: Mapping[str, Any], *, trains: bool, has_server: bool) -> None:
        self._folder = folder.absolute()  # a service of wandb that runs already may have another working directory
        checkpoint = config.get("checkpoint", {})
        training = str(checkpoint.get("url") or run_id)
        self._id_file = curves_path(self._folder.parent, self.name, training)
        self._mark = digest(f"{folder.name} {without_credentials(training).rstrip('/')}")
        """Stored in the tracker, so that a resume finds its curves on a machine without the earlier reports."""
        self._resumed = str(checkpoint.get("resume") or "")
        self._settings = shareable(config)
        self._queue: queue.Queue[_Row | None] = queue.Queue(maxsize=MAX_QUEUED_STEPS)
        self._first_step: int | None = None
        self._has_begun = threading.Event()
        """Set with the first step, or at the end if there was none."""
        self._closing = threading.Event()
        self._closing_since = 0.0
        self._is_closed = False
        self._trains = trains
        self._outcome = ""
        self._dropped = 0
        self._curves: Curves | None = None
        """The tracker's run that is continued; None for a new one."""
        self._has_server = has_server
        self._has_connected = False
        self._has_logged = False
        self._failures = 0
        self._unlogged: list[_Row] = []
        """The rows that were taken from the queue, and that the tracker has not accepted yet."""
        self._launch = ""
        """The config hash of the newest status, which changes when the run restarts."""
        self._changes = 0
        """The number of the run's changes that were logged."""
        self._padding_share = 0.0
        self._problem: OutputDelayedError | OutputFailedError | None = None
        self._thread = threading.Thread(target=self._work, name=f"tessera-{self.name}", daemon=True)
        self._thread.start()

    @abstractmethod
    def _continued(self, remembered: Curves | None) -> Curves | None:
        """Return the curves that a resume continues, given those that this machine remembers, or None."""

    @abstractmethod
    def _connect(self, earlier: Curves | None) -> Curves:
        """Open the tracker's run with these curves, or a new one for None. Give it the settings, and return it."""

    @abstractmethod
    def _write(self, figures: Figures, curves: Curves) -> None:
        """Log the figures of a step, a change or an evaluation. After a rollback, steps repeat."""

    @abstractmethod
    def _flush(self) -> None:
        """Let the tracker's readers see what was written."""

    @abstractmethod
    def _finish(self, curves: Curves) -> None:
        """Close the tracker's run, with `_outcome`."""

    def _already_logged(self, curves: Curves) -> tuple[int, Iterable[Figures]]:
        """Return the step before which the tracker has all, and the rows that it has beyond that."""
        return curves.complete_before, ()

    def commit(self, record: CommitRecord) -> None:
        """Queue a step."""
        figures = values(record)
        if self._padding_share and "tokens_per_s" in figures:
            figures["padding_share"] = self._padding_share
            figures["unpadded_tokens_per_s"] = figures["tokens_per_s"] * (1 - self._padding_share)
        with contextlib.suppress(queue.Full):  # the journal has it
            self._queue.put_nowait(_Row(figures, is_step=True, era=record.era))
        if self._first_step is None:
            self._first_step = figures["step"]
            self._has_begun.set()

    def _log(self, figures: Figures) -> None:
        try:
            self._queue.put_nowait(_Row(figures, is_step=False))
        except queue.Full:
            self._dropped += 1

    def phase(self, text: str) -> None:
        """Log nothing."""

    def event(self, event: Event) -> None:
        """Queue the figures of a scheduled evaluation."""
        self._padding_share = padding_after(event, self._padding_share)
        if event.name == Evaluated.__name__:
            self._log(evaluation_values(event))

    def incident(self, incident: Incident) -> None:
        """Log nothing."""

    def status(self, status: MeshStatus) -> None:
        """Queue the changes of settings and the skips of samples that are new."""
        if status.config_hash != self._launch:  # after a restart, the run counts its changes anew
            self._launch = status.config_hash
            self._changes = 0
        for change in status.changes[self._changes :]:
            self._log(change_values(change))
            self._changes += 1
        if (problem := self._problem) is not None:
            raise problem.with_traceback(None)

    def begin_closing(self, outcome: str) -> None:
        """Let the tracker finish, without waiting for it."""
        if self._closing.is_set():
            return
        self._outcome = outcome
        self._closing_since = time.monotonic()
        self._closing.set()
        self._has_begun.set()
        with contextlib.suppress(queue.Full):  # then the thread does not wait for the queue
            self._queue.put_nowait(None)

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Let the tracker finish, for a limited time. Raises OutputFailedError if it lacks anything."""
        if self._is_closed:
            return
        self._is_closed = True
        self.begin_closing(outcome)
        is_server_awaited = self._has_server and (self._has_connected or self._failures > 0)
        wait_s = SLOW_CLOSE_S if outcome == "finished" and not is_server_awaited else CLOSE_S
        self._thread.join(max(0.0, self._closing_since + wait_s - time.monotonic()))
        if self._thread.is_alive():
            raise OutputFailedError(f"it did not finish within {wait_s:.0f} s, and lacks the last steps until a resume")
        if isinstance(self._problem, OutputFailedError):
            raise self._problem
        if self._dropped:
            raise OutputFailedError(f"it was too slow, and lacks {self._dropped} changes or evaluations")

    def _work(self) -> None:
        """Connect, and do so again after each failure, until the run ends. Steps wait in the queue meanwhile.

        When it first connects depends on the run:

        - A run that only serves connects with its first figure, and has no earlier curves.
        - A training whose curves may exist already, here or in a durable tracker, waits for its first step. Step 0
          begins new curves, and any other step continues the earlier ones.
        - Any other training connects at once, to new curves.
        """
        if not self._trains:  # connect only for a first figure: none may come, and wandb's process polls all the time
            self._unlogged = self._next_rows()
            if not self._unlogged:
                return
        remembered = read_curves(self._id_file) if self._trains else None
        is_resumed = False
        if self._trains and (remembered is not None or self.is_durable):
            self._has_begun.wait()
            # No outcome means that the run goes on without this process, so another may be logging to these curves.
            if self._first_step is None and not self._outcome:
                return
            if self._first_step is None and self.is_durable and not has_journaled_steps(self._folder):
                return  # a start that fails early leaves no empty run, and does not mark an earlier one as failed
            is_resumed = self._first_step != 0
        while True:
            try:
                if is_resumed:
                    self._curves = self._continued(remembered)
                    is_resumed = False
                self._log_all()
                return
            except BaseException as error:  # wandb also raises SystemExit and KeyboardInterrupt
                if not self._tries_again(error):
                    log.warning("%s has failed", self.name, exc_info=error)
                    self._problem = OutputFailedError(_described(error))
                    return

    def _log_all(self) -> None:
        """Connect, and log the queued rows until the run ends. Then add what only the journals have, and finish."""
        is_continued = self._curves is not None
        curves = self._connect(self._curves)
        self._has_connected = True
        self._curves = curves
        if self._folder.name not in curves.reports:
            curves.reports.append(self._folder.name)
        write_curves(self._id_file, curves)
        steps = self._step_log(curves)
        while rows := self._unlogged or self._next_rows():
            self._unlogged = rows
            for row in rows:
                self._log_row(row, steps, curves)
            self._flush()
            self._unlogged = []
            self._failures = 0
            self._problem = None
            if self.is_durable:
                curves.complete_before = steps.next_step
                write_curves(self._id_file, curves)
                self._closing.wait(self.flush_interval_s)
        has_trained = self._first_step is not None
        # A start that has seen no step adds the journals' steps only if it ends the run on continued curves.
        if self._trains and (has_trained or (self._outcome and is_continued)):
            steps.finish()
        self._flush()
        self._finish(curves)
        self._problem = None
        if has_trained or self.is_durable:
            curves.complete_before = steps.next_step
            write_curves(self._id_file, curves)

    def _log_row(self, row: _Row, steps: StepLog, curves: Curves) -> None:
        if not row.is_step:
            self._write(row.figures, curves)
            return
        if row.figures["step"] < curves.complete_before:  # the steps from here on are trained again
            curves.complete_before = row.figures["step"]
            write_curves(self._id_file, curves)
        steps.add(row.figures, row.era)
        self._has_logged = True

    def _step_log(self, curves: Curves) -> StepLog:
        """Return the log of a new connection, which knows what the tracker has already."""
        output = self._folder.parent
        trunk = read_curves(curves_path(output, self.name, self._resumed)) if self._resumed else None
        steps = StepLog(
            partial(self._write, curves=curves),
            line_values,
            self._folder,
            reports=[output / name for name in curves.reports],
            trunk=[output / name for name in trunk.reports] if trunk else [],
        )
        steps.skip(*self._already_logged(curves))
        return steps

    def _tries_again(self, error: BaseException) -> bool:
        """Wait for the next attempt; return False if there is none."""
        if isinstance(error, ImportError) or self._closing.is_set():
            return False
        if not self._failures:
            log.warning("%s is tried again", self.name, exc_info=error)
        self._problem = OutputDelayedError(_described(error))
        wait_s = min(MAX_RETRY_S, RETRY_S * 2 ** min(self._failures, 20))
        self._failures += 1
        self._closing.wait(wait_s)  # the end of the run gets a last attempt
        return True

    def _next_rows(self) -> list[_Row]:
        """Wait for the rows of the next `_flush`; return none once the run has ended and the queue is empty."""
        rows: list[_Row] = []
        # Rows are repeated after a failure. A tracker that is not durable gets one, so that it has none twice.
        limit = MAX_QUEUED_STEPS if self.is_durable else 1
        with contextlib.suppress(queue.Empty):
            while len(rows) < limit:
                should_block = not (rows or self._closing.is_set())
                row = self._queue.get(block=should_block)
                if row is None:  # from `begin_closing`
                    break
                rows.append(row)
        return rows


def _described(error: BaseException) -> str:
    return without_credentials(f"{type(error).__name__}: {error}")
