"""Carries out `tessera status`: shows a run's mesh as one of its participants sees it.

The command finds the run's Ray cluster, and asks a MeshActor for its status. If none answers, it falls back on what
this machine knows: a `tessera join` that waits, a queued batch job, or an extension's stored files.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from actors.interface.status import Cause, MeshStatus, Standstill
from actors.participant.storage.state_dir import joined_folders
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.standard_streams import has_reader
from orchestrator.run.control.run_connection import SHORT_ANSWER_S, DriverWaitsError, RunConnection, connect
from orchestrator.run.local.active_runs import find_report, find_run
from orchestrator.run.local.join_lock import RunningJoin, present_joins, waiting_joins
from orchestrator.run.local.orphans import command_settings
from orchestrator.run.monitoring.standstills import as_of_now, combined
from orchestrator.telemetry.incidents.incident import about
from orchestrator.telemetry.terminal.status_view import render_status, status_json
from sharding.extensions import Hook

WATCH_INTERVAL_S = 1.0
_LIKE_A_HOST = re.compile(r"[\w.-]+:\d+(/|$)|[\w-]+(\.[\w-]+)+/")


class ShowStored(Protocol):
    """Shows what this machine's files say about a run whose participants are out of reach."""

    def __call__(self, run_id: str, via: str, *, as_json: bool, watch: bool, console: Console) -> bool:
        """Return whether there was something to show. The arguments are those of `show_status`."""


_SHOW_STORED: Hook[ShowStored] = Hook("orchestrator", "operate.hooks", "show_stored_status")
_HIGHLIGHTS: Hook[Callable[[RunConnection, MeshStatus], str]] = Hook(
    "orchestrator", "operate.hooks", "status_highlight"
)
"""Returns a sentence that stands below the tables, also while they are watched; empty for none."""
_WAITING_JOBS: Hook[Callable[[str], list[str]]] = Hook("orchestrator", "waiting_jobs", "waiting_jobs")
_CREDIT: Hook[Callable[[Path], str]] = Hook("orchestrator", "operate.hooks", "credit_line")
"""Returns a sentence about the credit of the participant with this folder; empty for none."""
_FURTHER_LINES: Hook[Callable[[str, MeshStatus], Iterable[str]]] = Hook("orchestrator", "operate.hooks", "status_lines")
"""Returns the lines that follow a status which is printed once. It gets the run id."""


def show_status(
    run_id: str, address: str, *, via: str, as_json: bool, watch: bool, console: Console, verbose: bool = False
) -> int:
    """Print the status of a run, once or every second until the run ends; return the exit code.

    First print what this machine knows without asking the run: waiting `tessera join` commands, a contributor's credit,
    and queued batch jobs. If the run then cannot be reached, a stored status, a queued job or a waiting command stands
    in for its status.

    Args:
        run_id: empty for the newest run.
        address: of the run's Ray cluster; empty to look it up by the run id.
        via: name of the participant to ask; empty for the first one that answers.
        as_json: print JSON instead of tables.
        watch: repeat every second.
        console: for the tables.
        verbose: show the figures of the protocol also for a club.

    Raises ConfigError if the run cannot be reached.
    """
    joins = [] if address else present_joins(run_id)
    if not (address or as_json):
        for join in waiting_joins(run_id):
            console.print(join.sentence)
    if not as_json:
        for line in _credit_lines([join.folder for join in joins]):
            console.print(line)
    jobs = [] if address or as_json else [line for waiting_jobs in _WAITING_JOBS.all() for line in waiting_jobs(run_id)]
    for line in jobs:
        console.print(line)
    asked = run_id
    try:
        asked = find_run(run_id, address)[1] if joins else run_id
        _show(run_id, address, via, as_json=as_json, watch=watch, console=console, verbose=verbose)
    except ConfigError as error:
        if as_json and isinstance(error, DriverWaitsError):
            _show_waiting_driver(error)
            return 0
        if not address:
            for show_stored in _SHOW_STORED.all():
                if show_stored(run_id, via, as_json=as_json, watch=watch, console=console):
                    return 0
        if jobs:  # their participants are on other nodes, or do not run
            return 0
        joins = [join for join in joins if asked in ("", join.folder.parent.name) and via in ("", join.folder.name)]
        if not joins:
            if _LIKE_A_HOST.match(run_id):
                raise ConfigError(
                    f"No run is called {run_id}. A page's address begins with http:// or https://."
                ) from None
            if not address:
                _refuse_for_absent_contributor(run_id)
            raise
        _show_joins(joins, as_json=as_json)
    return 0


def _show_waiting_driver(wait: DriverWaitsError) -> None:
    standstill = Standstill(wait.seconds, Cause.STAGE, f"the driver is {wait.doing}")
    values = {"run_id": wait.run_id, "phase": "waiting", "standstill": dataclasses.asdict(standstill)}
    sys.stdout.write(json.dumps(values) + "\n")


def _credit_lines(folders: Sequence[Path]) -> list[str]:
    return [line for folder in folders for credit in _CREDIT.all() if (line := credit(folder))]


def _refuse_for_absent_contributor(run_id: str) -> None:
    """Raise ConfigError with the user's credit if this machine has only contributed, and its command has ended."""
    lines = _credit_lines(joined_folders(run_id))
    if not lines:
        return
    try:
        find_run(run_id, "")
    except ConfigError:
        raise ConfigError(f"This machine does not take part now. `tessera join` brings it back. {lines[-1]}") from None


def _show_joins(joins: Sequence[RunningJoin], *, as_json: bool) -> None:
    """Show commands that have no participant now. Raises ConfigError unless one of them waits."""
    waiting = next((join for join in joins if join.why_waiting), None)
    if waiting is None:
        raise ConfigError(f"{joins[0].sentence} Its participant does not answer: it may be starting. Try again soon.")
    if as_json:
        values = {"run_id": waiting.folder.parent.name, "observer": waiting.folder.name, "phase": "waiting"}
        sys.stdout.write(json.dumps(values | {"paused": waiting.why_waiting}) + "\n")


def _show(run_id: str, address: str, via: str, *, as_json: bool, watch: bool, console: Console, verbose: bool) -> None:
    with connect(run_id, address, via) as connection:
        if watch:
            with contextlib.suppress(KeyboardInterrupt):
                _watch(connection, as_json=as_json, console=console, verbose=verbose)
        elif as_json:
            sys.stdout.write(json.dumps(status_json(_status(connection)), indent=1) + "\n")
        else:
            status = _status(connection)
            console.print(_picture(connection, status, verbose=verbose))
            for further_lines in _FURTHER_LINES.all():
                for line in further_lines(connection.run_id, status):
                    console.print(line)
            if not (status.shows_details or address) and (report := find_report(connection.run_id)) is not None:
                console.print(f"Report: {report / 'report.html'}")


def _picture(connection: RunConnection, status: MeshStatus, *, verbose: bool) -> RenderableType:
    """Render the status as tables, with any remarks and warnings below them."""
    tables = render_status(status, is_plain=not (status.shows_details or verbose))
    for highlight in _HIGHLIGHTS.all():
        if sentence := highlight(connection, status):
            tables = Group(tables, Text(sentence, "bold"))
    if remark := connection.layout_remark():
        tables = Group(tables, Text(remark, "yellow"))
    if not status.without_driver_s or status.phase in ("finished", "failed", "stopped"):
        return tables
    warning = missing_without_driver(from_yaml(connection.config_text()), status.without_driver_s)
    return Group(tables, Text(warning, "yellow"))


def missing_without_driver(config: RunConfig, seconds: float) -> str:
    """Say what a run lacks while this site has no driver, and how to bring that back."""
    text = f"This site has had no driver for {about(seconds)}. The run goes on"
    if config.site.returns:
        return f"{text}."
    missing = [loss for extension in CONFIG_EXTENSIONS.all() for loss in extension.lost_without_driver(config)]
    if config.checkpoint.is_sealed:
        missing.append("no trustee here answers for a rollback")
    missing += [f"{tracker} gets no curves" for tracker in config.telemetry.trackers]
    if len(missing) > 1:
        text += f", but {', '.join(missing[:-1])}, and {missing[-1]}"
    elif missing:
        text += f", but {missing[0]}"
    if not command_settings(config):
        return f"{text}."
    return f"{text}. Run the command that started it again: it attaches, and no step is lost."


def _status(connection: RunConnection) -> MeshStatus:
    """Fetch the status. If the run stands still, or this participant is no member yet, ask the others for the cause."""
    status = dataclasses.replace(connection.status(), processor_waits=connection.processor_waits())
    is_member = any(member.name == status.observer for member in (*status.votes, *status.non_voters))
    if status.standstill is None and is_member:
        return status
    # The cause may be known only where it arises, and a newcomer hardly knows how long steps take.
    everyone = [status, *connection.statuses(SHORT_ANSWER_S)]
    return as_of_now(status, combined(((other.committed_view, other.step_id), other.standstill) for other in everyone))


def _watch(connection: RunConnection, *, as_json: bool, console: Console, verbose: bool) -> None:
    with contextlib.nullcontext() if as_json else Live(console=console, auto_refresh=False) as live:
        status = _status(connection)
        while True:
            if live is None:
                sys.stdout.write(json.dumps(status_json(status)) + "\n")
                sys.stdout.flush()
            else:
                live.update(_picture(connection, status, verbose=verbose), refresh=True)
            if status.phase in ("finished", "failed", "stopped") or not has_reader(console):
                return
            time.sleep(WATCH_INTERVAL_S)
            try:
                status = _status(connection)
            except ConfigError:  # its participants end soon after the last step
                return
