"""Starts a run from a prepared config, and turns its end into an exit code.

The command line and the API's child process (`worker.py`) both call `run`, for `simulate`, `train`, `reference`, `host`
and `join`. It checks the config for that command, prepares the connection to Ray, and hands over to the driver.
"""

from __future__ import annotations

import contextlib
import os
from typing import IO, cast

from rich.console import Console
from rich.file_proxy import FileProxy

from orchestrator.config.checks import check_not_emulated
from orchestrator.config.run_config import SLURM, ConfigError, RunConfig
from orchestrator.run.cluster.address import host_and_port
from orchestrator.run.ending.errors import EXIT_CODES, AlreadyFinishedError, TerminatedError
from orchestrator.run.ending.interrupts import INTERRUPTED, sigterm_raises
from orchestrator.run.features.extension import RUN_EXTENSIONS, check_extensions
from orchestrator.run.local.batch_job import check_batch_job
from orchestrator.run.local.orphans import orphaned_run
from orchestrator.run.local.ray_job import submission_id
from orchestrator.run.local.ray_privacy import use_token
from orchestrator.run.local.sleep import kept_awake
from orchestrator.run.preparation.unused_settings import unused_by_command
from tessera.callbacks import CallbackList, News
from tessera.registry import named_callback
from tessera.watcher import Watcher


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
        # Set Ray's token first, since Ray reads it on import. An orphan is a run that has outlived its driver.
        orphan = orphaned_run(config)
        if orphan is not None and (starts_cluster or "RAY_AUTH_TOKEN" not in os.environ):
            orphan.prepare_connection()
        if starts_cluster:
            use_token()
        from orchestrator.run import starting

        with sigterm_raises(), kept_awake(console.print) if is_local else contextlib.nullcontext():
            code = starting.run(config, command_line, local=starts_cluster, console=console, watch=watcher.watch)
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
    except TerminatedError:  # say so, since unlike Ctrl+C, the user may learn of it only from the log
        console.print("stopped by a signal")
        raise
    except AlreadyFinishedError as error:
        # A finished training is an error, unless the command is one that a scheduler may repeat: a Slurm job, or one
        # with both `checkpoint.resume` and `checkpoint.url`.
        if not (config.checkpoint.resume and config.checkpoint.url) and config.ray.address != SLURM:
            raise
        # The run may have finished between two of the scheduler's attempts.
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
    """Callbacks whose `print` goes to the console, since standard output is a log file while a run lasts."""

    def __init__(self, console: Console) -> None:
        super().__init__()
        self._output = cast(IO[str], FileProxy(console, console.file))

    def tell(self, news: News) -> None:
        with contextlib.redirect_stdout(self._output) if self._callbacks else contextlib.nullcontext():
            super().tell(news)


def check_command(command: str, config: RunConfig) -> None:
    """Raise ConfigError for a setting that a command does not take, and MissingExtensionError."""
    if command != "reference":  # it only trains
        check_extensions(config)
        check_batch_job(config)
    if command not in ("simulate", "reference", "serve"):
        for name in ("faults", "churn"):
            if getattr(config, name):
                raise ConfigError(f"{name}: only `tessera simulate` takes this setting.")
    if command == "train":
        check_not_emulated(config)


def check_address(config: RunConfig) -> None:
    """Raise ConfigError if `ray.address`, or else RAY_ADDRESS, cannot be the address of a cluster's head."""
    address = config.ray.address or os.environ.get("RAY_ADDRESS", "")
    if address not in ("", "auto", SLURM):
        host_and_port(address, "ray.address" if config.ray.address else "RAY_ADDRESS")


def job_exit_code(code: int, *, run_continues: bool = False) -> int:
    """Return the exit code of a command whose run has ended with `code`.

    A run that its owner has stopped is a successful Ray job, so that no alert fires and nothing submits it again.
    A signal is no such stop: the machine may be shutting down, and the run should then be resumed elsewhere.
    Nor is the end of a site whose participants have left, as when their nodes were drained, while the run continues.
    """
    is_clean_stop = code == EXIT_CODES["stopped"] and not INTERRUPTED.is_set() and not run_continues
    return 0 if is_clean_stop and submission_id() else code
