"""Logs steps to wandb, in a separate thread so that wandb cannot delay or stop the run."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import os
import queue
import re
import secrets
import shlex
import sys
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.data.lessons.scores import set_figures
from orchestrator.environment.output.files import write_atomic
from orchestrator.environment.output.shareable import shareable
from orchestrator.environment.output.working_folder import restore_working_folder
from orchestrator.telemetry.format.changes import shown_changes
from orchestrator.telemetry.format.padding import padding_after
from orchestrator.telemetry.incidents.evaluations import Evaluated
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.sinks.base import OutputDelayedError, OutputFailedError
from orchestrator.telemetry.sinks.recorder import record_from
from orchestrator.telemetry.sinks.wandb_steps import StepLog, has_steps, offline_files
from sharding.plan.steering import Change

log = logging.getLogger("tessera.telemetry")
MODES = ("offline", "online", "disabled")
CLOSE_S = 10.0
"""How long the end of a run waits for wandb to finish."""
SLOW_CLOSE_S = 120.0
"""How long it waits if nobody has asked it to stop, and wandb is only slow, as on a busy machine."""
INIT_S = 20
"""The time for wandb's server to answer."""
START_S = 600
"""The time for wandb's own process to start and to answer."""
RETRY_S = 5.0
MAX_RETRY_S = 600.0
"""The wait after a failure doubles from the first up to this."""
ATTEMPTS_PER_ID = 10
"""Of this many attempts in a row, the last one asks for a new run."""
_DELETED = re.compile(r"\bdeleted\b|\b(409|410)\b", re.IGNORECASE)
MAX_QUEUED_STEPS = 10_000
"""Steps beyond this are taken from the journal later."""
MAX_RESTARTS = 3
"""How often wandb's own process is started again at once. A scheduler signals it with all others."""
_IDS = ".wandb-ids"
"""A folder beside those of runs. It has wandb's id of the last training run in each checkpoint folder."""


@dataclass(frozen=True)
class _Row:
    """The figures of one call of wandb's `log`."""

    figures: dict[str, Any]
    is_step: bool
    """Otherwise it is a change of settings or an evaluation."""


class WandbSink:
    """Logs commits to wandb from a daemon thread behind a bounded queue. Its files go to `<folder>/wandb`.

    Online mode takes the key from `wandb login` or WANDB_API_KEY, and never asks for it. A run that resumes in its
    checkpoint folder, or joins again, continues the curves. After a failure, it connects again. Steps that wandb has
    missed are taken from the journals. wandb reads its environment variables itself, so they are not overridden here.

    What goes wrong in the thread is raised by the next `status`, or by `close`, so that the user is told.
    """

    def __init__(
        self, mode: str, project: str, run_id: str, folder: Path, config: Mapping[str, Any], trains: bool = True
    ) -> None:
        if mode not in MODES:
            raise ValueError(f"telemetry.wandb={mode} must be one of {', '.join(MODES)}.")
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # its reports go to its makers, also when it is offline
        os.environ.setdefault("WANDB_DISABLE_WEAVE", "true")  # it advertises that product if openai is imported
        self._folder = folder.absolute()  # a service of wandb that runs already may have another working directory
        self._files = files_folder(self._folder)
        checkpoint = config.get("checkpoint", {})
        self._id_file = _curves_path(self._folder.parent, str(checkpoint.get("url") or run_id))
        self._resumed = str(checkpoint.get("resume") or "")
        self._arguments: dict[str, Any] = {
            "mode": mode,
            "project": project,
            "name": os.environ.get("WANDB_NAME") or run_id,
            "config": shareable(config),
        }
        self._queue: queue.Queue[_Row | None] = queue.Queue(maxsize=MAX_QUEUED_STEPS)
        self._first_step: int | None = None
        self._has_begun = threading.Event()
        """Set with the first step, or at the end if there was none."""
        self._closing = threading.Event()
        self._trains = trains
        self._outcome = ""
        self._dropped = 0
        self._curves: Curves | None = None
        """The run of wandb that is continued; None for a new one."""
        self._is_online = mode == "online"
        self._has_connected = False
        self._has_logged = False
        self._failures = 0
        self._restarts = 0
        self._unlogged: _Row | None = None
        """The step that was taken from the queue, and that wandb has not accepted yet."""
        self._launch = ""
        self._changes = 0
        self._padding_share = 0.0
        """The number of the run's changes that were logged."""
        self._problem: OutputDelayedError | OutputFailedError | None = None
        self._thread = threading.Thread(target=self._work, name="tessera-wandb", daemon=True)
        self._thread.start()

    def commit(self, record: CommitRecord) -> None:
        """Queue a step."""
        figures = values(record)
        if self._padding_share and "tokens_per_s" in figures:
            figures["padding_share"] = self._padding_share
            figures["unpadded_tokens_per_s"] = figures["tokens_per_s"] * (1 - self._padding_share)
        with contextlib.suppress(queue.Full):  # the journal has it
            self._queue.put_nowait(_Row(figures, is_step=True))
        if self._first_step is None:
            self._first_step = figures["step"]
            self._has_begun.set()

    def _log(self, figures: dict[str, Any]) -> None:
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
            figures = {f"eval/{one['task']}/{one['metric']}": one["value"] for one in event.data["figures"]}
            self._log(figures | {"step": event.data["commit"]})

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

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Let wandb finish, for a limited time. Raises OutputFailedError if it lacks anything."""
        if self._closing.is_set():
            return
        self._outcome = outcome
        self._closing.set()
        self._has_begun.set()
        with contextlib.suppress(queue.Full):  # then the thread does not wait for the queue
            self._queue.put_nowait(None)
        is_server_awaited = self._is_online and (self._has_connected or self._failures > 0)
        wait_s = SLOW_CLOSE_S if outcome == "finished" and not is_server_awaited else CLOSE_S
        self._thread.join(wait_s)
        if self._thread.is_alive():
            raise OutputFailedError(f"it did not finish within {wait_s:.0f} s, and lacks the last steps until a resume")
        if isinstance(self._problem, OutputFailedError):
            raise self._problem
        if self._dropped:
            raise OutputFailedError(f"it was too slow, and lacks {self._dropped} changes or evaluations")

    def sync_pattern(self) -> str:
        """Return the offline runs with these curves, for a shell; nothing unless this start has added steps."""
        if self._is_online or self._curves is None or not self._has_logged:
            return ""
        files = offline_files(self._files, self._curves.id)
        folders = [str(path.parent) for path in files if has_steps(path)]
        if len(folders) == len(files) > 1:
            return f"{shlex.quote(str(self._files / 'wandb'))}/offline-run-*-{shlex.quote(self._curves.id)}*"
        return shlex.join(folders)

    def _work(self) -> None:
        """Connect, and do so again after each failure, until the run ends. Steps wait in the queue meanwhile."""
        if not self._trains:  # it may never have a figure, and wandb's own process polls all the time
            self._unlogged = self._next()
            if self._unlogged is None:
                return
        if self._trains and (earlier := _read_curves(self._id_file)) is not None:
            self._has_begun.wait()
            if self._first_step is None and not self._outcome:  # another process may be logging to these curves
                return
            if self._first_step != 0 and earlier.id == (os.environ.get("WANDB_RUN_ID") or earlier.id):
                self._curves = earlier
        while True:
            try:
                self._log_all()
                return
            except BaseException as error:  # wandb also raises SystemExit and KeyboardInterrupt
                _remove_exit_hook()
                if not self._tries_again(error):
                    log.warning("wandb has failed", exc_info=error)
                    self._problem = OutputFailedError(f"{type(error).__name__}: {error}")
                    return

    def _log_all(self) -> None:
        # wandb may answer for a deleted run only by a timeout, as it does in an outage.
        doubts_id = self._is_online and self._failures % ATTEMPTS_PER_ID == ATTEMPTS_PER_ID - 1
        is_continued = self._curves is not None
        run, curves = self._start(None if doubts_id else self._curves)
        run.define_metric("*", step_metric="step")  # after a rollback, steps repeat
        steps = self._step_log(run, curves)
        while (row := self._unlogged or self._next()) is not None:
            self._unlogged = row
            if not row.is_step:
                run.log(row.figures)
            else:
                if row.figures["step"] < curves.complete_before:  # the steps from here on are trained again
                    curves.complete_before = row.figures["step"]
                    _write_curves(self._id_file, curves)
                steps.add(row.figures)
                self._has_logged = True
            self._unlogged = None
            self._failures = 0
            self._problem = None
        has_trained = self._first_step is not None
        if self._trains and (has_trained or (self._outcome and is_continued)):
            steps.finish()
        run.finish(exit_code=int(self._outcome == "failed"))
        if has_trained:
            curves.complete_before = steps.next_step
            curves.complete_files = [path.parent.name for path in self._offline_files(curves)]
            _write_curves(self._id_file, curves)

    def _step_log(self, run: Any, curves: Curves) -> StepLog:
        """Return the log of a new connection, which knows what wandb has already."""
        output = self._folder.parent
        trunk = _read_curves(_curves_path(output, self._resumed)) if self._resumed else None
        steps = StepLog(
            run.log,
            _line_values,
            self._folder,
            reports=[output / name for name in curves.reports],
            trunk=[output / name for name in trunk.reports] if trunk else [],
        )
        complete_before = curves.complete_before
        if self._is_online and isinstance(uploaded := run.summary.get("step"), int):
            complete_before = max(complete_before, uploaded + 1)
        files = [path for path in self._offline_files(curves) if path.parent.name not in curves.complete_files]
        steps.skip(complete_before, files)
        return steps

    def _offline_files(self, curves: Curves) -> list[Path]:
        folders = {self._files, *(self._folder.parent / name for name in curves.reports)}
        return [path for folder in folders for path in offline_files(folder, curves.id)]

    def _tries_again(self, error: BaseException) -> bool:
        """Wait for the next attempt; return False if there is none."""
        if isinstance(error, ImportError):
            return False
        may_have_lost_service = isinstance(error, ConnectionError) or not self._is_online
        if may_have_lost_service and self._restarts < MAX_RESTARTS:
            self._restarts += 1
            return True
        if self._is_online and self._curves is not None and _DELETED.search(str(error)):
            log.warning("The run %s of wandb was deleted, so a new one begins", self._curves.id)
            self._curves = None
            return True
        if self._closing.is_set():
            return False
        if not self._failures:
            log.warning("wandb is tried again", exc_info=error)
        self._problem = OutputDelayedError(f"{type(error).__name__}: {error}")
        wait_s = min(MAX_RETRY_S, RETRY_S * 2 ** min(self._failures, 20))
        self._failures += 1
        self._closing.wait(wait_s)  # the end of the run gets a last attempt
        return True

    def _start(self, earlier: Curves | None) -> tuple[Any, Curves]:
        """Return wandb's run with these curves, or a new one for None."""
        import wandb

        restore_working_folder()
        answer_s = INIT_S if self._is_online else START_S
        timeouts = {"init_timeout": answer_s, "login_timeout": answer_s}
        settings = wandb.Settings(
            silent=True,
            console="off",
            x_disable_stats=True,
            x_disable_meta=True,  # it would record the arguments of the process, which may have a ticket
            disable_git=True,
            save_code=False,
            x_service_wait=START_S,
            **{name: seconds for name, seconds in timeouts.items() if f"WANDB_{name.upper()}" not in os.environ},
        )
        self._files.mkdir(parents=True, exist_ok=True)
        given_id = os.environ.get("WANDB_RUN_ID")
        curves = earlier or (Curves(given_id) if given_id else Curves())
        resume: dict[str, Any] = {}
        if earlier or self._is_online:
            resume = {"resume": "allow", "allow_val_change": True}
            if os.environ.get("WANDB_RESUME") and not self._has_connected:
                del resume["resume"]
        run = wandb.init(
            **self._arguments, **resume, id=curves.id, dir=str(self._files), settings=settings, reinit="create_new"
        )
        self._has_connected = True
        self._curves = curves
        if self._folder.name not in curves.reports:
            curves.reports.append(self._folder.name)
        _write_curves(self._id_file, curves)
        return run, curves

    def _next(self) -> _Row | None:
        """Return the next step to log; None once the run has ended and the queue is empty."""
        try:
            return self._queue.get(block=not self._closing.is_set())
        except queue.Empty:
            return None


def files_folder(folder: Path) -> Path:
    """Return the folder in which wandb makes its own, for a run with this report folder."""
    return Path(os.environ.get("WANDB_DIR") or folder).expanduser().absolute()


def _remove_exit_hook() -> None:
    """Release wandb now. At exit, it prints a traceback if its service has ended, as `ray job stop` ends it."""
    with contextlib.suppress(BaseException):
        import wandb

        wandb.teardown()


def end_service() -> None:
    """End wandb's own process. It ends with this one, but would stay for good if this one replaces its program."""
    if "wandb" in sys.modules:
        ending = threading.Thread(target=_remove_exit_hook, name="tessera-wandb-end", daemon=True)
        ending.start()
        ending.join(CLOSE_S)


def change_values(change: Change) -> dict[str, Any]:
    """Return a change for wandb: a sentence, and each number as a point that its plots can show."""
    numbers = {key: value for key, value in change.values.items() if isinstance(value, int | float)}
    numbers |= {"settings": len(change.values)} if change.values else {"skipped_samples": change.skipped}
    [shown] = shown_changes([change])
    return {f"change/{key}": value for key, value in numbers.items()} | {"change": shown.sentence, "step": change.step}


def _line_values(line: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the figures of a journal's line; None for one of another version."""
    try:
        return values(record_from(line))
    except LookupError, TypeError, ValueError, AttributeError:
        return None


def values(record: CommitRecord) -> dict[str, Any]:
    """Return the figures of a step for wandb, without those that are missing or not finite."""
    found: dict[str, float | None] = {
        "loss": record.loss,
        "validation_loss": record.validation_loss,
        "grad_norm": record.grad_norm,
        "max_attention_logit": record.max_attention_logit,
        "lr": record.lr if record.tokens else None,
        "tokens": record.tokens or None,
        "dropped_tokens": record.dropped_tokens if record.round is not None else None,
        "tokens_per_s": record.tokens / record.seconds if record.tokens and record.seconds > 0 else None,
        "averaging_bytes": record.averaging_bytes,
        "control_bytes": record.control_bytes,
        "participants": len(record.stages or record.hashes) or None,
        "mfu": _mfu(record) if record.tokens else None,
        "peak_memory_bytes": max((profile.peak_memory for profile in record.profiles.values()), default=0) or None,
    }
    found |= record.tally.figures()
    found |= {f"validation_{name}": value for name, value in set_figures(record.set_losses).items()}
    found |= {f"validation_{name}": value for name, value in record.validation_tally.figures().items()}
    found |= {f"boundary_bytes/{boundary}": sent for boundary, sent in record.boundary_bytes.items()}
    # A user's metric does not replace one of these.
    found |= {f"metrics/{name}" if name in (*found, "step") else name: value for name, value in record.metrics}
    return {k: v for k, v in found.items() if v is not None and math.isfinite(v)} | {"step": record.step}


def _mfu(record: CommitRecord) -> float | None:
    """Return the MFU of all measured devices together."""
    profiles = [profile for profile in record.profiles.values() if profile.peak_flops > 0]
    if not profiles:
        return None
    return sum(profile.flops_per_s for profile in profiles) / sum(profile.peak_flops for profile in profiles)


@dataclass
class Curves:
    """One run of wandb, which all starts of a training run share. It is stored, so that the next one continues it."""

    id: str = field(default_factory=lambda: secrets.token_hex(8))
    reports: list[str] = field(default_factory=list)
    """Names of the report folders of the starts. Their journals have the steps."""
    complete_before: int = 0
    """wandb is known to have all steps before this one. Of later ones, it has lost those that a killed start held."""
    complete_files: list[str] = field(default_factory=list)
    """Names of the offline runs that `complete_before` accounts for, which need not be read again."""


_CURVES_FILE = TypeAdapter(Curves)


def _curves_path(output: Path, training: str) -> Path:
    """Return the file with the id of the curves of a training run, which its checkpoint folder or its id names."""
    return output / _IDS / hashlib.sha256(training.rstrip("/").encode()).hexdigest()[:32]


def _read_curves(path: Path) -> Curves | None:
    """Return what is remembered; None if there is nothing, or it is damaged."""
    try:
        id_ = path.read_text()
    except OSError, ValueError:
        return None
    with contextlib.suppress(OSError, ValueError):  # earlier releases have stored only the id
        curves = _CURVES_FILE.validate_json(path.with_suffix(".json").read_bytes())
        if curves.id == id_:
            return curves
    return Curves(id_) if id_ else None


def _write_curves(path: Path, curves: Curves) -> None:
    """Remember the curves. If that fails, the next start begins new ones."""
    with contextlib.suppress(OSError):
        write_atomic(path.with_suffix(".json"), _CURVES_FILE.dump_json(curves).decode())
        write_atomic(path, curves.id)
