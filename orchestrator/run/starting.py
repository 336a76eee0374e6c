"""Prepares a run from its config, and hands it to a `Driver`.

`run` resolves the config and chooses the checkpoint to resume from. It then *claims* the run's id, report folder and
store, so that no other run can use them meanwhile. If the driver of the same command has died and its participants
still live, the new driver takes them over instead (`attach.py`).
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from pathlib import Path

from rich.console import Console

from actors.run_events.base import RunEvent
from actors.run_events.driver import (
    DriverAttached,
)
from orchestrator.artifacts.seals.sealed_run import readers
from orchestrator.config.extension import involves_others
from orchestrator.config.run_config import SLURM, RunConfig
from orchestrator.environment.output.standard_streams import others_write_to, write_in_background
from orchestrator.run.attach import LivingSite, find_living_site
from orchestrator.run.checkpoints.old_snapshots import delete_dead_runs, earlier_runs
from orchestrator.run.checkpoints.resume import resolve_checkpoint, resumed_run_id
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.checkpoints.store_claim import claimed_store, continued_claim
from orchestrator.run.cluster.connection import connect_with_project
from orchestrator.run.driver import Driver
from orchestrator.run.elastic.supervisor import is_supervised
from orchestrator.run.ending.errors import (
    EXIT_CODES,
    AlreadyFinishedError,
)
from orchestrator.run.features.extension import RUN_EXTENSIONS, kind_of_site
from orchestrator.run.local.orphans import command_settings, orphaned_run
from orchestrator.run.local.ray_job import submission_id
from orchestrator.run.local.run_claim import claimed_run
from orchestrator.run.mirror.collecting import collect_before_start
from orchestrator.run.participants.report import (
    LIBRARY_LOG,
    Watch,
    check_not_finished,
    check_report_folder,
    report_folder,
)
from orchestrator.run.preparation.pretrained_start import check_libraries, fetch_weights
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.run.preparation.snapshot_room import tell_of_missing_copies
from orchestrator.run.preparation.survey import survey
from orchestrator.run.preparation.unset_choices import with_choices


def run(config: RunConfig, command_line: str, *, local: bool, console: Console, watch: Watch | None = None) -> int:
    """Train and return the exit code. If the driver of the same command has died, attach to its participants.

    Args:
        config: of the run.
        command_line: for the report.
        local: start a local Ray cluster instead of connecting to one.
        console: for progress and the final lines.
        watch: called once the run has its telemetry.

    Raises ValueError for a config that cannot be used, or if the run is already under way.
    """
    note = orphaned_run(config)
    living = None if note is None else find_living_site(note, config, connect_with_project)
    if living is not None:
        return _attach(config, living, command_line, console, watch)
    try:
        return _start(config, command_line, local, console, watch)
    except AlreadyFinishedError as error:
        repeating = [extension for extension in RUN_EXTENSIONS.all() if extension.repeats_job(config)]
        if not (submission_id() and repeating):
            raise
        # The job is repeated until it succeeds, and the run may have finished between two attempts.
        console.print(f"There is nothing left to train. {error}")
        for extension in repeating:
            extension.found_finished(config, console)
        return EXIT_CODES["finished"]


def _start(config: RunConfig, command_line: str, local: bool, console: Console, watch: Watch | None) -> int:
    """Begin or resume a run, and return the exit code.

    The order matters. The data's fingerprint helps to find the store, checkpoints that an earlier start has left on the
    nodes have to be collected before the store is chosen, and the store supplies the checkpoint. `config` names a
    checkpoint only if the user has; `start` is the same config with the exact checkpoint and timeline.
    """
    notify = console.print
    settings = command_settings(config)
    news: list[RunEvent] = []
    kind = kind_of_site(config)
    is_quiet = not (kind.needs_warnings or config.telemetry.verbose)
    is_named = bool(config.run_id)
    is_named_by_job = config.ray.address == SLURM and not is_named
    config = resolve_config(config, None if is_quiet else console, news.append)
    if not local and (finished := collect_before_start(config, notify)):
        notify(f"There is nothing left to train. The finished model is in {finished}.")
        return EXIT_CODES["finished"]
    config = with_store(config, notify, is_named=is_named, has_own_cluster=local)
    if is_named_by_job:  # only now is it known whether the job continues an open run, whose public line must stay
        config = dataclasses.replace(config, run_id=resumed_run_id(config) or config.run_id)
    config = with_choices(config, functools.partial(survey, config, starts_cluster=local), notify)
    if not local and is_supervised(config, has_own_cluster=False):
        tell_of_missing_copies(config, notify)
    start = resolve_checkpoint(config, news.append, say=notify)
    config = dataclasses.replace(config, codec=start.codec)  # with the steps that calibrate, for the run's length
    if local:
        check_libraries(config)
    # A resumed run has its weights in the checkpoint, except for the frozen ones of LoRA.
    if local and config.site.starts_all and (config.model.lora_rank or start.checkpoint.resumed is None):
        fetch_weights(config, console)
    folder = report_folder(config)
    driver: Driver | None = None
    earlier = earlier_runs(start)
    with claimed_run(config, folder), claimed_store(start, notify, lambda: driver is not None and driver.is_outlived):
        if kind.refuses_finished_run:
            check_not_finished(config, folder)
        check_report_folder(folder)
        if config.site.chooses_start and involves_others(start):
            notify(readers(start.checkpoint))
        delete_dead_runs(earlier)
        with _library_log(folder, console) as terminal:
            driver = Driver(config, folder, command_line, console, settings)
            if watch is not None:
                watch(config, folder, driver.telemetry)
            code = driver.run(start, news, terminal if local else None)
        return _without_log_if_finished(code, folder)


def _attach(requested: RunConfig, living: LivingSite, command_line: str, console: Console, watch: Watch | None) -> int:
    """Take the place of a dead driver, and return the exit code. Raises ConfigError if another one was faster."""
    start = living.config
    asked = requested.checkpoint
    # As for a first driver, `config` names a checkpoint only if the user has. Trustees ask who has chosen it.
    named = dataclasses.replace(
        start.checkpoint, resume_timeline=asked.resume_timeline, resume_commit=asked.resume_commit
    )
    config = dataclasses.replace(start, checkpoint=named)
    folder = report_folder(config)
    driver: Driver | None = None
    with (
        claimed_run(config, folder, attaches=True),
        continued_claim(start, lambda: driver is None or driver.is_outlived),
    ):
        check_report_folder(folder)
        with _library_log(folder, console):
            driver = Driver(config, folder, command_line, console, living.note.settings, living)
            if watch is not None:
                watch(config, folder, driver.telemetry)
            code = driver.run(start, [DriverAttached(len(living.participants))], None)
        return _without_log_if_finished(code, folder)


def _library_log(folder: Path, console: Console) -> contextlib.AbstractContextManager[int]:
    """Return a block in which other libraries' output goes to a log file. It yields the terminal's descriptor."""
    write_in_background(console)
    return others_write_to(folder / LIBRARY_LOG)


def _without_log_if_finished(code: int, folder: Path) -> int:
    """Delete the libraries' log if the run has finished, and pass the exit code through."""
    if code == EXIT_CODES["finished"]:
        (folder / LIBRARY_LOG).unlink(missing_ok=True)
    return code
