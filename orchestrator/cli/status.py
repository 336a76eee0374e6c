"""`tessera status`: shows a run's mesh as one of its participants sees it."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import sys
import time

from rich.console import Console
from rich.live import Live

from actors.interface.status import MeshStatus
from orchestrator.cli.joining.join_lock import waiting_joins
from orchestrator.config.run_config import ConfigError
from orchestrator.output.standard_streams import has_reader
from orchestrator.run.local.active_runs import find_run
from orchestrator.run.run_connection import RunConnection, connect
from orchestrator.telemetry.terminal.mesh_map import render_status, status_json

WATCH_INTERVAL_S = 1.0


def show_status(run_id: str, address: str, *, via: str, as_json: bool, watch: bool, console: Console) -> int:
    """Print the status of a run, once or every second until the run ends; return the exit code.

    Args:
        run_id: empty for the newest run.
        address: of the run's Ray cluster; empty to look it up by the run id.
        via: name of the participant to ask; empty for the first one that answers.
        as_json: print JSON instead of tables.
        watch: repeat every second.
        console: for the tables.

    Raises ConfigError if the run cannot be reached.
    """
    if not (address or as_json) and (waiting := waiting_joins(run_id)):
        for one in waiting:
            console.print(one.sentence, highlight=False, markup=False, soft_wrap=True)
        try:
            find_run(run_id, address)
        except ConfigError:  # no other participant is on this machine
            return 0
    with connect(run_id, address, via) as connection:
        if watch:
            with contextlib.suppress(KeyboardInterrupt):
                _watch(connection, as_json=as_json, console=console)
        elif as_json:
            sys.stdout.write(json.dumps(status_json(_status(connection)), indent=1) + "\n")
        else:
            console.print(render_status(_status(connection)))
    return 0


def _status(connection: RunConnection) -> MeshStatus:
    return dataclasses.replace(connection.status(), processor_waits=connection.processor_waits())


def _watch(connection: RunConnection, *, as_json: bool, console: Console) -> None:
    with contextlib.nullcontext() if as_json else Live(console=console, auto_refresh=False) as live:
        status = _status(connection)
        while True:
            if live is None:
                sys.stdout.write(json.dumps(status_json(status)) + "\n")
                sys.stdout.flush()
            else:
                live.update(render_status(status), refresh=True)
            if status.phase in ("finished", "failed", "stopped") or not has_reader(console):
                return
            time.sleep(WATCH_INTERVAL_S)
            try:
                status = _status(connection)
            except ConfigError:  # its participants end soon after the last step
                return
