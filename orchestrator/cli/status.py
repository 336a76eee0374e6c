"""`tessera status`: shows a run's mesh as one of its participants sees it."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import sys
import time
from collections.abc import Sequence

from rich.console import Console
from rich.live import Live

from actors.interface.status import MeshStatus
from orchestrator.config.run_config import ConfigError
from orchestrator.output.standard_streams import has_reader
from orchestrator.run.local.active_runs import find_run
from orchestrator.run.local.join_lock import RunningJoin, present_joins, waiting_joins
from orchestrator.run.run_connection import RunConnection, connect
from orchestrator.telemetry.terminal.mesh_map import render_status, status_json

WATCH_INTERVAL_S = 1.0


def show_status(
    run_id: str, address: str, *, via: str, as_json: bool, watch: bool, console: Console, verbose: bool = False
) -> int:
    """Print the status of a run, once or every second until the run ends; return the exit code.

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
    for one in () if address or as_json else waiting_joins(run_id):
        console.print(one.sentence, highlight=False, markup=False, soft_wrap=True)
    asked = run_id
    try:
        asked = find_run(run_id, address)[1] if joins else run_id
        _show(run_id, address, via, as_json=as_json, watch=watch, console=console, verbose=verbose)
    except ConfigError:
        joins = [one for one in joins if asked in ("", one.folder.parent.name) and via in ("", one.folder.name)]
        if not joins:
            raise
        _show_joins(joins, as_json=as_json)
    return 0


def _show_joins(joins: Sequence[RunningJoin], *, as_json: bool) -> None:
    """Show commands that have no participant now. Raises ConfigError unless one of them waits."""
    waiting = next((one for one in joins if one.why_waiting), None)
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
            console.print(render_status(status, is_plain=status.hosted and not verbose))


def _status(connection: RunConnection) -> MeshStatus:
    return dataclasses.replace(connection.status(), processor_waits=connection.processor_waits())


def _watch(connection: RunConnection, *, as_json: bool, console: Console, verbose: bool) -> None:
    with contextlib.nullcontext() if as_json else Live(console=console, auto_refresh=False) as live:
        status = _status(connection)
        while True:
            if live is None:
                sys.stdout.write(json.dumps(status_json(status)) + "\n")
                sys.stdout.flush()
            else:
                live.update(render_status(status, is_plain=status.hosted and not verbose), refresh=True)
            if status.phase in ("finished", "failed", "stopped") or not has_reader(console):
                return
            time.sleep(WATCH_INTERVAL_S)
            try:
                status = _status(connection)
            except ConfigError:  # its participants end soon after the last step
                return
