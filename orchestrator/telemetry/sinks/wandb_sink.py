"""Logs to Weights & Biases.

`TrackerSink` has the queue, the thread and the retries, and this module supplies the calls of wandb. The *curves* are
wandb's run, which a resumed training continues. wandb logs through a background process of its own, its *service*,
which can be killed separately.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import re
import shlex
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from orchestrator.environment.output.working_folder import restore_working_folder
from orchestrator.telemetry.sinks.curves import Curves
from orchestrator.telemetry.sinks.figures import Figures
from orchestrator.telemetry.sinks.tracker import CLOSE_S, TrackerSink
from orchestrator.telemetry.sinks.wandb_files import has_steps, logged_rows, offline_files

log = logging.getLogger("tessera.telemetry")
MODES = ("offline", "online", "disabled")
INIT_S = 20
"""The time for wandb's server to answer."""
START_S = 600
"""The time for wandb's own process to start and to answer."""
ATTEMPTS_PER_ID = 10
"""Of this many attempts in a row, the last one asks for a new run."""
_DELETED = re.compile(r"\bdeleted\b|\b(409|410)\b", re.IGNORECASE)
MAX_RESTARTS = 3
"""How often wandb's own process is started again at once. A job scheduler's signal to the job also ends it."""


class WandbSink(TrackerSink):
    """Logs to wandb, whose files go to `<folder>/wandb`.

    Online mode takes the key from `wandb login` or WANDB_API_KEY, and never asks for it. wandb reads its environment
    variables itself, so they are not overridden here.

    The modes differ in how a resume learns which steps wandb has. Online (`_has_server`), the run's summary has the
    last step. Offline, each connection writes a folder of its own with the same id, and those folders' files are read.
    """

    name = "wandb"
    is_durable = False  # its own process holds the figures, and may be killed

    def __init__(
        self, mode: str, project: str, run_id: str, folder: Path, config: Mapping[str, Any], trains: bool = True
    ) -> None:
        if mode not in MODES:
            raise ValueError(f"telemetry.wandb={mode} must be one of {', '.join(MODES)}.")
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")  # its reports go to its makers, also when it is offline
        os.environ.setdefault("WANDB_DISABLE_WEAVE", "true")  # it advertises that product if openai is imported
        self._files = files_folder(folder)
        self._arguments: dict[str, Any] = {
            "mode": mode,
            "project": project,
            "name": os.environ.get("WANDB_NAME") or run_id,
        }
        self._run: Any = None
        self._restarts = 0
        super().__init__(run_id, folder, config, trains=trains, has_server=mode == "online")

    def sync_pattern(self) -> str:
        """Return the offline runs with these curves, for a shell; nothing unless this start has added steps."""
        if self._has_server or self._curves is None or not self._has_logged:
            return ""
        files = offline_files(self._files, self._curves.id)
        folders = [str(path.parent) for path in files if has_steps(path)]
        if len(folders) == len(files) > 1:
            return f"{shlex.quote(str(self._files / 'wandb'))}/offline-run-*-{shlex.quote(self._curves.id)}*"
        return shlex.join(folders)

    def _continued(self, remembered: Curves | None) -> Curves | None:
        given_id = os.environ.get("WANDB_RUN_ID")
        if remembered is not None and given_id and remembered.id != given_id:
            return None
        return remembered

    def _connect(self, earlier: Curves | None) -> Curves:
        import wandb

        # wandb may answer for a deleted run only by a timeout, as it does in an outage.
        if self._has_server and self._failures % ATTEMPTS_PER_ID == ATTEMPTS_PER_ID - 1:
            earlier = None
        restore_working_folder()
        answer_s = INIT_S if self._has_server else START_S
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
        # Let wandb continue a run with this id. A user's WANDB_RESUME decides that instead, until a first connection.
        if earlier or self._has_server:
            resume = {"resume": "allow", "allow_val_change": True}
            if os.environ.get("WANDB_RESUME") and not self._has_connected:
                del resume["resume"]
        self._run = wandb.init(
            **self._arguments,
            **resume,
            config=self._settings,
            id=curves.id,
            dir=str(self._files),
            settings=settings,
            reinit="create_new",
        )
        self._run.define_metric("*", step_metric="step")  # after a rollback, steps repeat
        return curves

    def _already_logged(self, curves: Curves) -> tuple[int, Iterator[Figures]]:
        complete_before = curves.complete_before
        if self._has_server and isinstance(uploaded := self._run.summary.get("step"), int):
            complete_before = max(complete_before, uploaded + 1)
        return complete_before, self._offline_rows(curves)

    def _offline_rows(self, curves: Curves) -> Iterator[Figures]:
        for path in self._offline_files(curves):
            if path.parent.name not in curves.complete_files:
                with contextlib.suppress(OSError):  # its steps are logged again
                    yield from logged_rows(path)

    def _offline_files(self, curves: Curves) -> list[Path]:
        folders = {self._files, *(self._folder.parent / name for name in curves.reports)}
        return [path for folder in folders for path in offline_files(folder, curves.id)]

    def _write(self, figures: Figures, curves: Curves) -> None:
        self._run.log(figures)

    def _flush(self) -> None:
        """Leave it to wandb."""

    def _finish(self, curves: Curves) -> None:
        self._run.finish(exit_code=int(self._outcome == "failed"))
        atexit.register(_ignore_lost_service)  # it runs before wandb's own hook, which was registered earlier
        if self._first_step is not None:
            curves.complete_files = [path.parent.name for path in self._offline_files(curves)]

    def _tries_again(self, error: BaseException) -> bool:
        """Retry at once if wandb's service may have ended or its run was deleted. Otherwise wait as the base class
        does."""
        _remove_exit_hook()
        if isinstance(error, ImportError):
            return False
        may_have_lost_service = isinstance(error, ConnectionError) or not self._has_server
        if may_have_lost_service and self._restarts < MAX_RESTARTS:
            self._restarts += 1
            return True
        if self._has_server and self._curves is not None and _DELETED.search(str(error)):
            log.warning("The run %s of wandb was deleted, so a new one begins", self._curves.id)
            self._curves = None
            return True
        return super()._tries_again(error)


def files_folder(folder: Path) -> Path:
    """Return the folder in which wandb makes its own, for a run with this report folder."""
    return Path(os.environ.get("WANDB_DIR") or folder).expanduser().absolute()


def _remove_exit_hook() -> None:
    """Release wandb now. At exit, it prints a traceback if its service has ended, as `ray job stop` ends it."""
    with contextlib.suppress(BaseException):
        import wandb

        wandb.teardown()


def _ignore_lost_service() -> None:
    """Keep wandb's exit hook from printing a traceback if its service has ended after the last step.

    wandb is not released at that step, because that would also end the runs of the user's own program.
    """
    report = sys.unraisablehook

    def report_others(failure: sys.UnraisableHookArgs) -> None:
        is_from_wandb = "teardown_atexit" in (failure.err_msg or "")
        if not (is_from_wandb and isinstance(failure.exc_value, ConnectionError)):
            report(failure)

    sys.unraisablehook = report_others


def end_service() -> None:
    """End wandb's own process. It ends with this process, but would outlive an `exec`."""
    if "wandb" in sys.modules:
        ending = threading.Thread(target=_remove_exit_hook, name="tessera-wandb-end", daemon=True)
        ending.start()
        ending.join(CLOSE_S)
