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
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from actors.interface.status import Event, MeshStatus
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.data.lessons.scores import set_figures
from orchestrator.output.shareable import shareable
from orchestrator.telemetry.format.changes import shown_changes
from orchestrator.telemetry.incidents.evaluations import Evaluated
from orchestrator.telemetry.incidents.incident import Incident
from sharding.plan.steering import Change

log = logging.getLogger("tessera.telemetry")
MODES = ("offline", "online", "disabled")
CLOSE_S = 10.0
"""How long the end of a run waits for wandb to finish."""
INIT_S = 20
RETRY_S = 5.0
MAX_RETRY_S = 600.0
"""The wait after a failure doubles from the first up to this."""
ATTEMPTS_PER_ID = 10
"""Of this many attempts in a row, the last one asks for a new run."""
_DELETED = re.compile(r"\bdeleted\b|\b(409|410)\b", re.IGNORECASE)
MAX_QUEUED_STEPS = 10_000
"""Steps beyond this are dropped; their number is logged at the end."""
IDS = ".wandb-ids"
"""A folder beside those of runs. It has wandb's id of the last training run in each checkpoint folder."""


class WandbSink:
    """Logs commits to wandb from a daemon thread behind a bounded queue. Its files go to `<folder>/wandb`.

    Online mode takes the key from `wandb login` or WANDB_API_KEY, and never asks for it. A run that resumes in its
    checkpoint folder, or joins again, continues the curves. After a failure, it connects again.
    """

    def __init__(
        self, mode: str, project: str, run_id: str, folder: Path, config: Mapping[str, Any], trains: bool = True
    ) -> None:
        if mode not in MODES:
            raise ValueError(f"telemetry.wandb={mode} must be one of {', '.join(MODES)}.")
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # its reports go to its makers, also when it is offline
        os.environ.setdefault("WANDB_DISABLE_WEAVE", "true")  # it advertises that product if openai is imported
        self._folder = folder.absolute()  # a service of wandb that runs already may have another working directory
        training = str(config.get("checkpoint", {}).get("url") or run_id).rstrip("/")
        self._id_file = folder.parent / IDS / hashlib.sha256(training.encode()).hexdigest()[:32]
        self._arguments: dict[str, Any] = {
            "mode": mode,
            "project": project,
            "name": run_id,
            "config": shareable(config),
        }
        self._queue: queue.Queue[dict[str, Any] | None] = queue.Queue(maxsize=MAX_QUEUED_STEPS)
        self._closing = threading.Event()
        self._trains = trains
        self._exit_code = 0
        self._dropped = 0
        self._id = ""
        """wandb's id of the run that is continued; empty for a new one."""
        self._failures = 0
        self._unlogged: dict[str, Any] | None = None
        """The step that was taken from the queue, and that wandb has not accepted yet."""
        self._changes = 0
        """The number of the run's changes that were logged."""
        self._thread = threading.Thread(target=self._work, name="tessera-wandb", daemon=True)
        self._thread.start()

    def commit(self, record: CommitRecord) -> None:
        """Queue a step."""
        self._log(values(record))

    def _log(self, figures: dict[str, Any]) -> None:
        try:
            self._queue.put_nowait(figures)
        except queue.Full:
            self._dropped += 1

    def phase(self, text: str) -> None:
        """Log nothing."""

    def event(self, event: Event) -> None:
        """Queue the figures of a scheduled evaluation."""
        if event.name == Evaluated.__name__:
            figures = {f"eval/{one['task']}/{one['metric']}": one["value"] for one in event.data["figures"]}
            self._log(figures | {"step": event.data["commit"]})

    def incident(self, incident: Incident) -> None:
        """Log nothing."""

    def status(self, status: MeshStatus) -> None:
        """Queue the changes of settings and the skips of samples that are new."""
        for change in status.changes[self._changes :]:
            self._log(change_values(change))
            self._changes += 1

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Let wandb finish, for CLOSE_S seconds at most."""
        self._exit_code = 0 if outcome in ("", "finished") else 1
        self._closing.set()
        with contextlib.suppress(queue.Full):  # then the thread does not wait for the queue
            self._queue.put_nowait(None)
        self._thread.join(CLOSE_S)
        if self._thread.is_alive():
            log.warning("wandb did not finish within %.0f s; its last steps may be missing", CLOSE_S)
        elif self._dropped:
            log.warning("wandb was too slow: %d steps were not logged", self._dropped)

    def _work(self) -> None:
        """Connect, and do so again after each failure, until the run ends. Steps wait in the queue meanwhile."""
        if not self._trains:  # it may never have a figure, and wandb's own process polls all the time
            self._unlogged = self._next()
            if self._unlogged is None:
                return
        try:
            if self._trains and self._id_file.exists():
                self._unlogged = self._next()
            id_ = self._id_file.read_text() if self._unlogged is not None and self._unlogged["step"] > 0 else ""
        except (OSError, ValueError):  # the curves begin anew
            id_ = ""
        self._id = id_
        while True:
            try:
                self._log_all()
                return
            except BaseException as error:  # wandb also raises SystemExit and KeyboardInterrupt
                _remove_exit_hook()
                if not self._tries_again(error):
                    log.warning("wandb is disabled: %s: %s", type(error).__name__, error)
                    return

    def _log_all(self) -> None:
        # wandb may answer for a deleted run only by a timeout, as it does in an outage.
        doubts_id = self._failures % ATTEMPTS_PER_ID == ATTEMPTS_PER_ID - 1
        run = self._start("" if doubts_id else self._id)
        run.define_metric("*", step_metric="step")  # after a rollback, steps repeat
        while (figures := self._unlogged or self._next()) is not None:
            self._unlogged = figures
            run.log(figures)
            self._unlogged = None
            self._failures = 0
        run.finish(exit_code=self._exit_code)

    def _tries_again(self, error: BaseException) -> bool:
        """Wait for the next attempt; return False if there is none."""
        if self._arguments["mode"] != "online" or isinstance(error, ImportError):
            return False
        if self._id and _DELETED.search(str(error)):
            log.warning("The run %s of wandb was deleted, so a new one begins", self._id)
            self._id = ""
            return True
        if self._closing.is_set():
            return False
        if not self._failures:
            log.warning("wandb cannot be reached, and is tried again: %s: %s", type(error).__name__, error)
        wait_s = min(MAX_RETRY_S, RETRY_S * 2 ** min(self._failures, 20))
        self._failures += 1
        self._closing.wait(wait_s)  # the end of the run gets a last attempt
        return True

    def _start(self, earlier: str) -> Any:
        """Return wandb's run with this id, or a new one for an empty id."""
        import wandb

        settings = wandb.Settings(
            silent=True,
            console="off",
            init_timeout=INIT_S,
            login_timeout=INIT_S,
            x_disable_stats=True,
            x_disable_meta=True,  # it would record the arguments of the process, which may have a ticket
            disable_git=True,
            save_code=False,
        )
        self._folder.mkdir(parents=True, exist_ok=True)
        id_ = earlier or secrets.token_hex(8)
        resume: dict[str, Any] = {}
        if earlier or self._arguments["mode"] == "online":
            resume = {"resume": "allow", "allow_val_change": True}
        run = wandb.init(
            **self._arguments, **resume, id=id_, dir=str(self._folder), settings=settings, reinit="create_new"
        )
        self._id = id_
        with contextlib.suppress(OSError):  # the next run then begins new curves
            self._id_file.parent.mkdir(exist_ok=True)
            self._id_file.write_text(id_)
        return run

    def _next(self) -> dict[str, Any] | None:
        """Return the next step to log; None once the run has ended and the queue is empty."""
        try:
            return self._queue.get(block=not self._closing.is_set())
        except queue.Empty:
            return None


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
    }
    found |= record.tally.figures()
    found |= {f"validation_{name}": value for name, value in set_figures(record.set_losses).items()}
    found |= {f"validation_{name}": value for name, value in record.validation_tally.figures().items()}
    found |= {f"boundary_bytes/{boundary}": sent for boundary, sent in record.boundary_bytes.items()}
    return {k: v for k, v in found.items() if v is not None and math.isfinite(v)} | {"step": record.step}
