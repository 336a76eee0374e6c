"""The process that a user starts: launches the participants, monitors them, and writes the report.

The participants train by themselves. The driver only observes, and ends what it started, however it ends itself.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable
from pathlib import Path

import ray
from rich.console import Console

from actors.faults.log import FaultLog
from actors.interface.errors import CannotStartError, StoreUnusableError, innermost_cause, is_explained, reason
from actors.limits.allowance import LEAVE
from actors.participant.storage.state_dir import delete_owner
from actors.run_events.checkpoints import StoreNotShared
from actors.run_events.driver import CheckpointSkipped, StartedByJob
from actors.steps.consensus.commit_record import CommitRecord
from checkpoint.catalog import is_far_above
from checkpoint.format.names import CheckpointId
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.installation.import_path import ROOT
from orchestrator.output.standard_streams import can_ask, finish_output, others_write_to, write_in_background
from orchestrator.run.checkpoints.final_checkpoint import has_store, show_checkpoint
from orchestrator.run.checkpoints.resume import resolve_checkpoint, resumed_loss
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.checkpoints.store_claim import claimed_store
from orchestrator.run.cluster.connection import ClusterUnreachableError, connect_to_ray
from orchestrator.run.cluster.shard_resources import share_cluster
from orchestrator.run.driver_faults import DriverFaults
from orchestrator.run.errors import RunFailedError, TerminatedError
from orchestrator.run.interrupts import (
    INTERRUPTED,
    ignore_sigterm,
    ignored_interrupts,
    install_sigterm_handler,
    sigterm_raises,
)
from orchestrator.run.local.active_runs import ActiveRun
from orchestrator.run.local.local_cluster import LocalCluster, has_this_project, worker_environment
from orchestrator.run.local.ray_job import stop_grace_s, submission_id
from orchestrator.run.local.run_claim import claim_name, claimed_run
from orchestrator.run.monitor import RunMonitor
from orchestrator.run.participants.invitations import first_participants
from orchestrator.run.participants.launcher import (
    LaunchedParticipant,
    RunIdTakenError,
    check_unused,
    fault_folder,
    launch,
)
from orchestrator.run.participants.renewals import PeriodicRenewal
from orchestrator.run.participants.report import (
    LIBRARY_LOG,
    ReportOpener,
    check_not_finished,
    check_report_folder,
    open_telemetry,
    report_folder,
    show_report,
)
from orchestrator.run.participants.specs import churn_schedule, fault_schedule, initial_participants, participants_here
from orchestrator.run.pretrained_start import fetch_weights
from orchestrator.run.resolve import resolve_config
from orchestrator.run.scheduled_churn import ScheduledChurn
from orchestrator.run.stopping import last_checkpoint_limit_s, wait_for_stop
from orchestrator.run.trying_out import show_model_in_use
from orchestrator.telemetry.telemetry import Telemetry

EXIT_CODES = {"finished": 0, "failed": 1, "stopped": 130}
STOP_REASON = "stopped by the run's owner"
CLEAN_UP_S = 2.0
"""Of the time that `ray job stop` grants, what the driver needs to end the participants and write the report."""


def run(config: RunConfig, command_line: str, *, local: bool, console: Console) -> int:
    """Train and return the exit code.

    Args:
        config: of the run.
        command_line: for the report.
        local: start a local Ray cluster instead of connecting to one.
        console: for progress and the final lines.

    Raises ValueError for a config that cannot be used, or if the run is already under way.
    """
    say = functools.partial(console.print, highlight=False, markup=False, soft_wrap=True)
    config = with_store(resolve_config(config, console), say)
    resolved = resolve_checkpoint(config)  # reports a checkpoint that cannot be resumed before anything is started
    config = dataclasses.replace(config, codec=resolved.codec)  # with the steps that calibrate, for the run's length
    if local and not config.mesh.invitation_dir and (config.model.lora_rank or resolved.checkpoint.resumed is None):
        fetch_weights(config)
    folder = report_folder(config)
    with claimed_run(config, folder), claimed_store(resolved, say):
        check_not_finished(config, folder)
        check_report_folder(folder)
        write_in_background(console)
        with others_write_to(folder / LIBRARY_LOG) as terminal:
            code = _run(config, folder, command_line, terminal if local else None, console)
        if code == EXIT_CODES["finished"]:
            (folder / LIBRARY_LOG).unlink(missing_ok=True)
        return code


def _run(config: RunConfig, folder: Path, command_line: str, terminal: int | None, console: Console) -> int:
    """Train; start a local Ray cluster if it gets the handle of a `terminal` for its last words."""
    telemetry = open_telemetry(
        config, folder, command_line, console, participants=first_participants(config), record=False
    )
    outcome, failure = "failed", ""
    started: list[LaunchedParticipant] = []
    cluster: LocalCluster | None = None
    note: Path | None = None
    try:
        with sigterm_raises():
            telemetry.phase("starting Ray")
            cluster = None if terminal is None else _start_cluster(config, terminal)
            _connect(config, cluster)
            install_sigterm_handler()
            check_unused(config)
            telemetry.record(folder, resume=config.mesh.joins)
            note = _write_note(config, cluster)
            if job := submission_id():
                telemetry.report(StartedByJob(job, ray.get_runtime_context().get_job_id()))
            config = share_cluster(config, participants_here(config), telemetry.report, own=cluster is not None)
            outcome = _train(config, ReportOpener(config, command_line, str(folder)), telemetry, started, console)
            failure = "stopped by a user" if outcome == "stopped" else ""
    except KeyboardInterrupt:
        INTERRUPTED.set()
        outcome, failure = "stopped", "the driver was interrupted"
    except (RunIdTakenError, ClusterUnreachableError):  # nothing of this run exists, so it has no report
        telemetry.detach()
        raise
    except (RunFailedError, ConfigError, CannotStartError) as error:
        failure = str(error)
    except ray.exceptions.RayTaskError as error:
        failure = reason(error) if is_explained(error) else f"A participant failed: {reason(error)}"
    except ray.exceptions.RayError as error:
        failure = f"Ray failed: {reason(error)}"
    except OSError as error:  # the disk is full, or a folder cannot be written
        failure = str(error)
    except Exception as error:  # a bug, which the report names, too
        failure = reason(error)
        raise
    finally:
        with ignored_interrupts():
            _end_for_guests(config, started, outcome, failure)
            _end_participants(started, quick=outcome == "stopped")
            if note is not None:  # the run id was free on this cluster, so its files are those of this run
                _delete_files(config, note)
            ray.shutdown()
            if cluster is not None:
                if outcome == "failed":
                    with contextlib.suppress(OSError):
                        cluster.save_errors(folder / LIBRARY_LOG)
                cluster.close()
            telemetry.record(folder, resume=config.mesh.joins)
            telemetry.finish(outcome, failure)
    return _show_end(config, folder, (outcome, failure), telemetry, console)


def _show_end(config: RunConfig, folder: Path, end: tuple[str, str], telemetry: Telemetry, console: Console) -> int:
    """Print how the run ended, and where its report and its checkpoint are; return the exit code."""
    outcome, failure = end
    if not telemetry.outcome_shown:
        console.print(f"{outcome}: {failure}" if failure else outcome, highlight=False, markup=False, soft_wrap=True)
    if outcome == "failed" and (log := folder / LIBRARY_LOG).exists() and log.stat().st_size:
        console.print(f"Log of Ray and the participants: {log}", highlight=False, markup=False, soft_wrap=True)
    is_complete = show_report(telemetry, folder, console)
    is_kept = show_checkpoint(
        config, telemetry.events(), finished=outcome == "finished", console=console, last_commit=telemetry.last_commit
    )
    if outcome == "finished":
        if is_kept and has_store(config, telemetry.events()):
            show_model_in_use(config, console)
        return EXIT_CODES["finished" if is_complete and is_kept else "failed"]
    return EXIT_CODES[outcome]


def _train(
    config: RunConfig,
    report: ReportOpener,
    telemetry: Telemetry,
    started: list[LaunchedParticipant],
    console: Console,
) -> str:
    """Launch and monitor the participants; return `finished` or `stopped`.

    If the checkpoint to resume from turns out to be damaged, start again from the one before it. If the
    machines do not share the folder that `checkpoint.keep_model` has chosen, start again without a store.
    Raises RunFailedError.
    """
    skip: frozenset[CheckpointId] = frozenset()
    unusable: RunFailedError | None = None
    while True:
        try:
            resolved = resolve_checkpoint(config, telemetry.report, skip)
        except ConfigError as error:
            raise unusable or error from None  # there is no checkpoint before it
        is_chosen = config.checkpoint.resumed is not None  # a user who names a checkpoint gets it, whatever its loss
        check = _ignore_commit if is_chosen else _loss_check(resolved)
        try:
            report = dataclasses.replace(report, config=resolved)
            return _train_once(resolved, report, telemetry, started, console, check)
        except RunFailedError as error:
            if error.damaged_checkpoint is None or is_chosen:
                raise
            damaged = CheckpointId(*error.damaged_checkpoint)
            telemetry.report(CheckpointSkipped(damaged.folder, f"{error}. Trying the checkpoint before it."))
            skip, unusable = skip | {damaged}, error
        except ray.exceptions.RayTaskError as error:
            settings = config.checkpoint
            is_optional = settings.keep_model and settings.url not in ("", settings.resume)
            if not (is_optional and isinstance(innermost_cause(error), StoreUnusableError)):
                raise
            telemetry.report(StoreNotShared(settings.url))
            config = dataclasses.replace(config, checkpoint=dataclasses.replace(settings, url=""))
        _end_participants(started, quick=False)
        started.clear()


def _train_once(
    config: RunConfig,
    report: ReportOpener,
    telemetry: Telemetry,
    started: list[LaunchedParticipant],
    console: Console,
    check_commit: Callable[[CommitRecord], None],
) -> str:
    if (genesis := launch(config, report, telemetry.phase, started)) is not None:
        telemetry.begin(genesis)
    churn = ScheduledChurn(config, report, started, churn_schedule(config))
    faults = DriverFaults(fault_schedule(config), initial_participants(config), FaultLog(fault_folder(report.folder)))
    first, renewal = config.checkpoint.first_commit, PeriodicRenewal(config)
    is_told_to_leave = (Path(config.mesh.invitation_dir) / LEAVE).exists if config.mesh.joins else lambda: False
    grace_s = last_checkpoint_limit_s(config)
    monitor = RunMonitor(started, first, telemetry, faults, churn, check_commit, renewal, is_told_to_leave, grace_s)
    try:
        outcome = monitor.wait_for_end()
    except KeyboardInterrupt as interrupt:
        INTERRUPTED.set()
        if config.mesh.joins:
            _leave(started, monitor, console)
            return "stopped"
        if not isinstance(interrupt, TerminatedError) and _wants_to_detach(telemetry, console):
            telemetry.detach()
            console.print(
                f"Run {config.run_id} continues. Stop it with `tessera stop {config.run_id}`.", highlight=False
            )
            _detach(config, telemetry, console, 0)
        _stop(config, started, monitor, telemetry, console, is_terminated=isinstance(interrupt, TerminatedError))
        raise
    if outcome == "finished":
        faults.check_complete()
        churn.check_complete()
    return outcome


def _detach(config: RunConfig, telemetry: Telemetry, console: Console, code: int) -> None:
    """End this process without any cleanup: the participants and their Ray cluster need no driver."""
    show_checkpoint(config, telemetry.events(), finished=False, console=console, continues=True)
    finish_output(console)
    os._exit(code)


def _stop(
    config: RunConfig,
    started: list[LaunchedParticipant],
    monitor: RunMonitor,
    telemetry: Telemetry,
    console: Console,
    *,
    is_terminated: bool,
) -> None:
    """Let the participants write a last checkpoint, and end the run for all.

    `ray job stop` soon kills this process. Participants on the job's cluster outlive it, and finish by themselves.
    """
    ignore_sigterm()  # some senders repeat it
    for participant in started:
        participant.actor.stop.remote(STOP_REASON)
    if console.is_terminal and config.checkpoint.url:
        telemetry.close_display()  # it would overwrite the wait
    limit_s, is_job = last_checkpoint_limit_s(config), is_terminated and bool(submission_id())
    if is_job:
        limit_s = min(limit_s, max(0.0, stop_grace_s() - CLEAN_UP_S))
    if not wait_for_stop(config, monitor.has_ended, limit_s, console) and is_job and config.checkpoint.url:
        telemetry.finish("stopped", "the job was stopped")
        console.print("The participants go on writing it, and end by themselves.", highlight=False)
        _detach(config, telemetry, console, EXIT_CODES["stopped"])


def _end_for_guests(config: RunConfig, started: list[LaunchedParticipant], outcome: str, failure: str) -> None:
    """Tell members at other sites that the run has ended: they would wait for these participants for ever.

    A site that has joined only leaves. If one of several invited sites fails, the others may go on.
    """
    goes_on = config.mesh.joins or (outcome == "failed" and config.mesh.invitation_dir)
    if outcome == "finished" or goes_on or not started or not ray.is_initialized():
        return
    failed = outcome == "failed"
    why = f"the run has failed at its owner: {failure}" if failed else STOP_REASON
    calls = [participant.actor.stop.remote(why, save=False, failed=failed) for participant in started]
    ray.wait(calls, num_returns=len(calls), timeout=0.5)


def _leave(started: list[LaunchedParticipant], monitor: RunMonitor, console: Console) -> None:
    """Let this site's participants finish their work and leave; the run continues without them."""
    console.print(
        "Finishing the work under way, then leaving the run. If nobody else has this part of the model, this machine "
        "stays until somebody takes its place. Ctrl+C again ends at once.",
        highlight=False,
        soft_wrap=True,
    )
    for participant in started:
        participant.actor.leave.remote("its owner has asked it to")
    monitor.wait_until_left()


def _ignore_commit(record: CommitRecord) -> None:
    """Accept any loss."""


def _loss_check(config: RunConfig) -> Callable[[CommitRecord], None]:
    """Return a function that fails the run if its first loss shows that the resumed parameters have diverged."""
    expected, resumed = resumed_loss(config), config.checkpoint.resumed
    fine_tuning = bool(config.model.pretrained_hash)

    def check(record: CommitRecord) -> None:
        if expected is None or resumed is None or record.step != resumed.commit or record.loss is None:
            return
        # A liar can report any loss.
        if is_far_above(record.loss, expected, fine_tuning=fine_tuning) and not config.consensus.liars:
            raise RunFailedError(
                f"the parameters of the checkpoint of commit {resumed.commit} have diverged: their loss is "
                f"{record.loss:.3g}, but was {expected:.3g} one step before",
                (resumed.timeline, resumed.commit),
            )

    return check


def _wants_to_detach(telemetry: Telemetry, console: Console) -> bool:
    """Ask after Ctrl+C whether the run should continue. Without a terminal, Ctrl+C stops the run."""
    if not can_ask(console):
        return False
    telemetry.close_display()  # it would overwrite the question
    with contextlib.suppress(KeyboardInterrupt, EOFError):
        answer = console.input("Stop the run (s, Enter) or let it continue in the background (c)? ")
        return answer.strip().lower().startswith("c")
    return False


def _start_cluster(config: RunConfig, terminal: int) -> LocalCluster:
    """Start a local cluster. Raises RunFailedError.

    Ray gives its processes 30 s to start, which a busy machine may exceed, so it gets a second attempt.
    """
    with contextlib.suppress(RuntimeError):
        return LocalCluster(config.ray.dashboard, config.ray.object_store_mb, terminal)
    try:
        return LocalCluster(config.ray.dashboard, config.ray.object_store_mb, terminal)
    except RuntimeError as error:
        raise RunFailedError(f"Cannot start a local Ray cluster: {error}") from None


def _connect(config: RunConfig, cluster: LocalCluster | None) -> None:
    """Connect to the local cluster, or else to the one of the config. Raises ClusterUnreachableError."""
    if cluster or config.ray.address:
        source, address = "ray.address", cluster.address if cluster else config.ray.address
    else:
        source, address = "RAY_ADDRESS", os.environ.get("RAY_ADDRESS") or "auto"
    os.environ["RAY_OVERRIDE_JOB_RUNTIME_ENV"] = "1"  # accept a Ray job with a PYTHONPATH; the one below includes it
    runtime_env = None if has_this_project(address) else {"env_vars": worker_environment()}
    with contextlib.chdir(ROOT):  # Ray's workers import from the driver's working folder first
        connect_to_ray(address, source, runtime_env=runtime_env)


def _write_note(config: RunConfig, cluster: LocalCluster | None) -> Path:
    """Leave the note from which `tessera status` finds the run's Ray cluster."""
    address = cluster.address if cluster else ray.get_runtime_context().gcs_address
    token = cluster.token if cluster else os.environ.get("RAY_AUTH_TOKEN", "")
    is_guest = bool(config.mesh.trusted_decision)
    return ActiveRun(config.run_id, address, token, os.getpid(), is_guest).write(claim_name(config))


def _delete_files(config: RunConfig, note: Path) -> None:
    """Delete the note, and the owner's key if this run has created it: that of an invitation is the user's."""
    with contextlib.suppress(OSError):
        note.unlink(missing_ok=True)  # `tessera status` deletes it if the Ray cluster has ended
        if not config.mesh.invitation_dir:
            delete_owner(config.run_id)


def _end_participants(started: list[LaunchedParticipant], *, quick: bool) -> None:
    """Kill the participants. Before, they delete their files and, unless `quick`, release their resources."""
    if not ray.is_initialized():
        return
    actors = [participant.actor for participant in started]
    calls = [actor.remove_files.remote() if quick else actor.end.remote() for actor in actors]
    if calls:  # a job that does not end within 3 s is killed by Ray
        ray.wait(calls, num_returns=len(calls), timeout=1.0 if quick else 5.0)
    for participant in started:
        participant.kill()
