"""`tessera keys`: makes, lists and revokes the API keys of the runs that this user owns."""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import sys

import psutil
from rich.console import Console
from rich.table import Table
from rich.text import Text

from orchestrator.config.job_files import check_outside_job
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.plain_names import visible
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.run.control.run_connection import connect, load_owner
from orchestrator.run.local.active_runs import ActiveRun, runs_folder


def keys_command(options: argparse.Namespace, console: Console) -> int:
    """A new key goes to standard output, alone. Raises ValueError."""
    file = KeyFile(options.file)
    if (options.action == "list") == bool(options.name):
        raise ConfigError(f"Write it like `tessera keys {options.action}{' laptop' * (options.action != 'list')}`.")
    if options.action != "list":
        check_outside_job("--file", options.file)
    if options.action == "list":
        _list(file, console, as_json=options.json)
    elif options.action == "new":
        sys.stdout.write(f"{file.create(options.name)}\n")
        sys.stderr.write("Copy this key now: only its hash is kept.\n")
    elif options.action == "confirm":
        file.confirm(options.name)
        sys.stderr.write(f"The key {visible(options.name)} works.\n")
    else:
        sys.stderr.write(f"The key {visible(file.revoke(options.name))} is revoked.\n")
    if options.run:
        _tell(options, file)
    elif options.action != "list":
        for run in filter(None, map(ActiveRun.read, runs_folder().glob("*.json"))):
            if not run.is_guest and not psutil.pid_exists(run.driver):
                which = f" --file {shlex.quote(options.file)}" if options.file else ""
                text = f"Run {run.run_id} has no driver. If it still answers with this file of keys"
                sys.stderr.write(f"{text}, `tessera keys list --run {run.run_id}{which}` tells its gateways.\n")
    return 0


def _list(file: KeyFile, console: Console, *, as_json: bool) -> None:
    keys = file.read()
    if as_json:
        listed = [
            {"name": key.name, "created": key.created, "revoked": key.revoked or None, "works": key.works}
            for key in keys
        ]
        sys.stdout.write(json.dumps(listed, indent=1) + "\n")
    elif not keys:
        console.print("There are no API keys. `tessera keys new laptop` makes one.")
    else:
        table = Table("name", "created", "revoked", box=None, pad_edge=False)
        for key in keys:
            revoked = key.revoked or ("" if key.works else "off until you confirm it")
            table.add_row(*(Text(visible(cell)) for cell in (key.name, key.created, revoked)))
        console.print(table)


def _tell(options: argparse.Namespace, file: KeyFile) -> None:
    """Do what the run's driver would."""
    with connect(options.run, options.address, as_owner=True) as run:
        from actors.inference.driver_requests import ExchangeAccounts
        from orchestrator.inference.answering.participant_calls import answer_of
        from orchestrator.inference.answering.run_keys import signed_keys

        owner = load_owner(run.run_id, options.owner, "give API keys", run.status())
        keys = signed_keys(file.valid(), owner, run.run_id)
        calls = [actor.ask.remote(ExchangeAccounts(keys=keys)) for actor in run.actors().values()]

        async def answers() -> list[int]:
            return [news.keys for news in await asyncio.gather(*(answer_of(call, 10.0) for call in calls)) if news]

        if keys.number not in asyncio.run(answers()):
            raise ConfigError(f"No participant of run {run.run_id} has taken the keys. Does it answer requests?")
    sys.stderr.write(f"Run {run.run_id} has the keys of {file.path}, and no others.\n")
