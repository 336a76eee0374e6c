"""Joining for weeks: without a terminal, as a service, and with pauses."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import datetime
from pathlib import Path

from rich.console import Console

from actors.limits.allowance import PAUSE, Allowance
from actors.participant.storage.state_dir import state_folder
from orchestrator.config.run_config import ConfigError

WAIT_INTERVAL_S = 5.0
"""Time between two looks at the clock while a machine may not work."""
RETRIES, RETRY_S = 1440, 60.0
STARTED_AGAIN = "TESSERA_STARTED_AGAIN"
"""Set in the environment of a command that has worked before a pause. No user waits for its errors."""
BACKGROUND, SERVICE = "--background", "--service"


def joined_folder(run_id: str, name: str) -> Path:
    """Return the folder of a participant that has joined a run from this machine."""
    return state_folder() / "joined" / run_id / name


def own_command(*without: str) -> list[str]:
    """Return the command line of this process, without some options."""
    return [one for one in sys.orig_argv if one not in without]


def start_in_background(run_id: str, name: str, console: Console) -> int:
    """Start this command again without a terminal; return the exit code."""
    log = joined_folder(run_id, name) / "join.log"
    with log.open("ab") as output:
        process = subprocess.Popen(
            own_command(BACKGROUND), stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    say = f"{name} joins run {run_id} in the background (process {process.pid}). It writes to {log}."
    console.print(say, highlight=False, soft_wrap=True)
    console.print(f"`tessera status {run_id}` shows it, and `tessera leave {run_id} {name}` ends it.", highlight=False)
    return 0


def service_unit(run_id: str) -> str:
    """Return a systemd unit that runs this command after each start of the machine."""
    command = shlex.join([sys.executable, *own_command(SERVICE)[1:]]).replace("%", "%%")
    return f"""\
[Unit]
Description=Tessera takes part in run {run_id}
After=network-online.target

[Service]
ExecStart={command}
WorkingDirectory={Path.cwd()}
# The participant finishes its work, and leaves, before its processes end.
KillMode=mixed
TimeoutStopSec=600
Restart=on-failure
RestartSec=60
SuccessExitStatus=130

[Install]
WantedBy=default.target
"""


def wait_until_allowed(allowance: Allowance, console: Console, sleep: Callable[[float], None] = time.sleep) -> None:
    """Wait while the owner of this machine does not allow work."""
    said = ""
    while reason := allowance.reason(datetime.now()):
        if reason != said:
            console.print(f"This machine waits: {reason}. Ctrl+C ends the command.", highlight=False, soft_wrap=True)
            said = reason
        sleep(WAIT_INTERVAL_S)


def start_again() -> None:
    """Replace this process by one with the same command line, because Ray cannot be started twice in one process."""
    os.execve(sys.executable, own_command(), {**os.environ, STARTED_AGAIN: "1"})


def wait_until_reachable(
    find: Callable[[], list[str]], console: Console, sleep: Callable[[float], None] = time.sleep
) -> list[str]:
    """Return the participants that `find` reaches. Raises its ConfigError if it has reached none for a day."""
    for attempt in range(RETRIES):
        try:
            return find()
        except ConfigError as error:
            if not attempt:
                console.print(f"{error} This machine keeps trying.", highlight=False, markup=False, soft_wrap=True)
        sleep(RETRY_S)
    return find()


def pause(run_id: str, console: Console, *, resume: bool) -> int:
    """Pause this machine's work for a run that it has joined, or for all of them; return the exit code.

    Raises ConfigError if there is none.
    """
    folders = sorted(path for path in joined_folder("", "").glob("*/*") if run_id in ("", path.parent.name))
    if not folders:
        raise ConfigError(f"This machine has not joined {f'run {run_id}' if run_id else 'any run'}.")
    for folder in folders:
        if resume:
            (folder / PAUSE).unlink(missing_ok=True)
            console.print(f"This machine takes part in run {folder.parent.name} again.", highlight=False)
        else:
            (folder / PAUSE).touch()
            console.print(
                f"This machine finishes its work for run {folder.parent.name}, and waits. `tessera resume` ends that.",
                highlight=False,
                soft_wrap=True,
            )
    return 0
