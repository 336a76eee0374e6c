"""Runs `simulate`, `train`, `reference`, `host` and `join` in a process of their own: a command's, or a call's."""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Literal, cast

from rich.console import Console
from rich.file_proxy import FileProxy

from actors.interface.status import Event as ReportedEvent
from actors.interface.status import MeshStatus
from actors.run_events.driver import CheckpointSkipped
from actors.run_events.run_end import RunHandedOver
from actors.steps.consensus.commit_record import CommitRecord
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.storage.store import Store
from orchestrator.config.checks import check_not_emulated
from orchestrator.config.run_config import SLURM, ConfigError, RunConfig
from orchestrator.run.checkpoints.final_checkpoint import final_commit, has_store, why_not_saved
from orchestrator.run.cluster.address import host_and_port
from orchestrator.run.ending.errors import AlreadyFinishedError, TerminatedError
from orchestrator.run.ending.interrupts import sigterm_raises
from orchestrator.run.features.extension import RUN_EXTENSIONS, check_extensions
from orchestrator.run.local.local_cluster import use_token
from orchestrator.run.local.orphans import orphaned_run
from orchestrator.run.local.ray_job import job_exit_code
from orchestrator.run.local.sleep import kept_awake
from orchestrator.run.preparation.unused_settings import unused_by_command
from orchestrator.telemetry.format.padding import padding_after
from tessera.callbacks import CallbackList, Event, Result, Step
from tessera.registry import named_callback

if TYPE_CHECKING:  # commands that do not train import this module, too
    from orchestrator.telemetry.incidents.incident import Incident
    from orchestrator.telemetry.telemetry import Telemetry

OUTCOMES: dict[int, Literal["finished", "stopped", "failed"]] = {0: "finished", 1: "failed", 130: "stopped"}
"""Exit code -> the outcome that it stands for."""


def run(
    command: str,
    config: RunConfig,
    command_line: str,
    console: Console,
    watcher: Watcher | None = None,
    *,
    routes: str = "",
) -> int:
    """Carry out one run in this process, and return its exit code: 0 finished, 1 failed, 130 stopped.

    The handlers of `simulate`, `train`, `reference`, `serve` and `join` call it, as do a club's runner and the API's
    child process. `reference` trains here without Ray. Every other command goes to the driver, which starts a local Ray
    cluster unless the command is `train` or a Ray address is set. With the address `slurm`, it starts one on the job's
    nodes. The driver handles signals, so call this from the main thread.

    Raises ValueError for a config that cannot be used, and at the end whatever a callback has raised. A run that fails
    raises nothing: its reason is in the report and in `watcher.failure`.

    Args:
        command: the name of the subcommand.
        config: with its custom parts, as `own_parts.prepared` returns it.
        command_line: what the report shows as the command.
        console: gets the progress.
        watcher: feeds the callbacks; by default those of `telemetry.callbacks`.
        routes: the output folder of the run that `reference` follows.
    """
    watcher = watcher or command_watcher(config, console)
    check_command(command, config)
    is_local = command != "train" and not (config.ray.address or os.environ.get("RAY_ADDRESS"))
    starts_cluster = is_local or config.ray.address == SLURM
    for note in unused_by_command(command, config, starts_cluster=starts_cluster):
        console.print(note.line)
    if command == "reference":
        from orchestrator.run.reference.driver import run_reference_command

        code = run_reference_command(config, command_line, console, watcher.watch, routes)
    else:
        check_address(config)  # before the corpus is tokenised
        # Ray reads its token when it is imported.
        orphan = orphaned_run(config)
        if orphan is not None and (starts_cluster or "RAY_AUTH_TOKEN" not in os.environ):
            orphan.prepare_connection()
        if starts_cluster:
            use_token()
        from orchestrator.run import driver

        with sigterm_raises(), kept_awake(console.print) if is_local else contextlib.nullcontext():
            code = driver.run(config, command_line, local=starts_cluster, console=console, watch=watcher.watch)
    watcher.end(code)
    return code


def run_command(
    command: str, config: RunConfig, command_line: str, console: Console, watcher: Watcher | None = None
) -> int:
    """Do what `run` does, and return the exit code of the process. In a Ray job, that is 0 also after a clean stop."""
    watcher = watcher or command_watcher(config, console)
    for extension in RUN_EXTENSIONS.all():
        extension.ask_user(config, console)
    try:
        code = run(command, config, command_line, console, watcher)
    except TerminatedError:  # unlike Ctrl+C, this may be found in a log much later
        console.print("stopped by a signal")
        raise
    except AlreadyFinishedError as error:
        if not (config.checkpoint.resume and config.checkpoint.url) and config.ray.address != SLURM:
            raise
        # A scheduler repeats the command, and the run may have finished between two attempts.
        console.print(f"There is nothing left to train. {error}")
        return 0
    return job_exit_code(code, run_continues=watcher.telemetry is not None and watcher.telemetry.run_continues)


def command_watcher(config: RunConfig, console: Console) -> Watcher:
    """Return the watcher of a command, with `telemetry.callbacks`. Raises ValueError."""
    callbacks = _PrintingCallbacks(console)
    try:
        callbacks.add(map(named_callback, config.telemetry.callbacks))
    except TypeError as error:
        raise ConfigError(f"telemetry.callbacks: {error}") from None
    return Watcher(callbacks)


class _PrintingCallbacks(CallbackList):
    """What they print goes to the console: standard output is a log file while a run lasts."""

    def __init__(self, console: Console) -> None:
        super().__init__()
        self._output = cast(IO[str], FileProxy(console, console.file))

    def tell(self, news: Step | Event | Result) -> None:
        with contextlib.redirect_stdout(self._output) if self._callbacks else contextlib.nullcontext():
            super().tell(news)


def check_command(command: str, config: RunConfig) -> None:
    """Raise ConfigError for a setting that a command does not take, and MissingExtensionError."""
    if command != "reference":  # it only trains
        check_extensions(config)
    for name in ("faults", "churn") if command not in ("simulate", "reference", "serve") else ():
        if getattr(config, name):
            raise ConfigError(f"{name}: only `tessera simulate` takes this setting.")
    if command == "train":
        check_not_emulated(config)


def check_address(config: RunConfig) -> None:
    """Raise ConfigError if `ray.address`, or else RAY_ADDRESS, cannot be the address of a cluster's head."""
    address = config.ray.address or os.environ.get("RAY_ADDRESS", "")
    if address not in ("", "auto", SLURM):
        host_and_port(address, "ray.address" if config.ray.address else "RAY_ADDRESS")


class Watcher:
    """The output of a run's telemetry that feeds callbacks, and makes the result.

    Args:
        callbacks: in this process.
        forward: gets the same news, for the callbacks of another process.
    """

    def __init__(
        self, callbacks: CallbackList, forward: Callable[[Step | Event | Result], None] = lambda news: None
    ) -> None:
        self._callbacks = callbacks
        self._forward = forward
        self._run: tuple[RunConfig, Path, Telemetry] | None = None
        self._steps: list[Step] = []
        self._validation_loss: float | None = None
        self._outcome = ""
        self._padding_share = 0.0
        self.trains = False
        """Whether a step was committed. From then on, the run soon follows `stop`."""
        self.has_advanced = False
        """Whether it has seen a second commit. The first may be one that a restarted participant has read from disk."""
        self._first_slot: int | None = None
        self.failure = ""
        """Why the run has failed, or lacks its report or its final checkpoint."""
        self.damaged = ""
        """The folder of a checkpoint that the run could not use."""
        self.is_handed_over = False
        """Whether another lab has ended the run, so that the training can go on with another cut."""
        self.also_watch: Callable[[RunConfig, Path, Telemetry], None] | None = None
        """Called after `watch` with the same arguments, so that a command can add an output of its own."""

    def watch(self, config: RunConfig, folder: Path, telemetry: Telemetry) -> None:
        """Become an output of a run that begins."""
        self._run = config, folder, telemetry
        telemetry.add("callbacks", lambda: self)
        if self.also_watch is not None:
            self.also_watch(config, folder, telemetry)

    @property
    def steps(self) -> int:
        """The number of committed steps that it has seen."""
        return len(self._steps)

    @property
    def config(self) -> RunConfig | None:
        """The resolved config of the run, once it has begun."""
        return None if self._run is None else self._run[0]

    @property
    def telemetry(self) -> Telemetry | None:
        """That of the run, once it has begun."""
        return None if self._run is None else self._run[2]

    @property
    def awaited(self) -> str:
        """For whom the run waits, if it waits for people. Any thread may ask."""
        return "" if self._run is None else self._run[2].awaited

    def stop(self) -> None:
        """Ask the run to stop with a last checkpoint. Any thread may call this."""
        if self._run is not None:
            self._run[2].stop_requested = True

    def phase(self, text: str) -> None:
        """Callbacks do not see it."""

    def status(self, status: MeshStatus) -> None:
        """Callbacks do not see it."""

    def incident(self, incident: Incident) -> None:
        """Callbacks see the events of which it consists."""

    def commit(self, record: CommitRecord) -> None:
        """Take a committed step. The closing one only validates."""
        self.trains = True
        if self._first_slot is None:
            self._first_slot = record.slot
        self.has_advanced |= record.slot != self._first_slot
        if record.validation_loss is not None:
            self._validation_loss = record.validation_loss
        if record.loss is not None:
            figures = record.validation_loss, record.grad_norm, record.lr, record.tokens, record.seconds
            step = Step(record.step + 1, record.loss, *figures, record.max_attention_logit, self._padding_share)
            while self._steps and self._steps[-1].number >= step.number:  # a rollback has undone them
                self._steps.pop()
            self._steps.append(step)
            self._tell(step)

    def event(self, event: ReportedEvent) -> None:
        """Take an event."""
        self._padding_share = padding_after(event, self._padding_share)
        self.is_handed_over |= event.name == RunHandedOver.__name__
        if event.name == CheckpointSkipped.__name__:
            self.damaged = str(event.data["checkpoint"])
        self._tell(
            Event(event.kind, event.detail, event.participant, cast(Any, event.severity), event.time, event.data)
        )

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Note how the run has ended."""
        self._outcome = outcome
        self.failure = failure

    def _tell(self, news: Step | Event | Result) -> None:
        self._forward(news)
        self._callbacks.tell(news)
        if self._callbacks.wants_stop:
            self.stop()

    def end(self, code: int) -> None:
        """Pass on the result of a run that has returned this exit code. Raises what a callback has raised."""
        if self._run is None:
            return
        config, folder, telemetry = self._run
        if code and self._outcome == "finished":
            why = why_not_saved(telemetry.events(), final_commit(config, telemetry.events())) or "it was not completed"
            self.failure = f"The final checkpoint is missing from {config.checkpoint.url}: {why}"
            if telemetry.report_problem:
                self.failure = f"The report in {folder} is not complete: {telemetry.report_problem}"
        report: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError):  # `failure` says it
            report = json.loads((folder / "report.json").read_bytes())
        outcome = OUTCOMES[code]
        store = _store_with_model(config) if has_store(config) else None
        self._tell(Result(config.run_id, outcome, store, folder, self._validation_loss, tuple(self._steps), report))
        if self._callbacks.error is not None:
            raise self._callbacks.error


def _store_with_model(config: RunConfig) -> str | None:
    """Return the run's store if it has a checkpoint of the run, or the one that the run has begun with."""
    settings = config.checkpoint
    with contextlib.suppress(ValueError):
        for one in catalog(Store.open(settings.url)):
            is_good = one.state is CheckpointState.GOOD
            if is_good and one.manifest and (one.manifest.run == config.run_id or settings.resume == settings.url):
                return settings.url
    return None
