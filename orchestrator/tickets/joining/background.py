"""Joining for weeks: without a terminal, as a service, and with pauses."""

from __future__ import annotations

import os
import plistlib
import shlex
import subprocess
import sys
import time
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from rich.console import Console

from actors.limits.allowance import LEAVE, LEFT_FOR_LIMIT, PAUSE, Allowance
from actors.participant.storage.state_dir import NOTICE, joined_folder
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.arguments.pasted_ticket import with_clean_ticket
from orchestrator.environment.arguments.secret_arguments import conceal
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.local.join_lock import own_folders, running_join
from orchestrator.telemetry.sinks.wandb_sink import end_service
from orchestrator.tickets.joining.ticket_file import without_secret

WAIT_INTERVAL_S = 1.0
"""Time between two looks at the clock while a machine may not work."""
RETRIES = 1440
RETRY_S = 60.0
MIN_WORK_S = 900.0
"""A command that fails sooner than this would fail again, and ends."""
STARTED_AGAIN = "TESSERA_STARTED_AGAIN"
"""The variable that is set in the environment of a command that has started itself again. No user waits for its
errors."""
AS_SERVICE = "TESSERA_SERVICE"
"""The variable that a service file sets. Nobody would start a service again that has given up."""
PROGRAM = (sys.executable, *["-P"] * sys.flags.safe_path, "-m", "orchestrator")
BACKGROUND = "--background"
SERVICE = "--service"


def own_command(*without: str) -> list[str]:
    """Return the command line of this process, with its ticket in a file and without some options."""
    first = sys.orig_argv.index("join") + 1 if "join" in sys.orig_argv else len(sys.orig_argv)
    arguments = map(without_secret, with_clean_ticket(sys.orig_argv[first:]))
    return [word for word in [*sys.orig_argv[:first], *arguments] if word not in without]


def start_in_background(run_id: str, name: str, console: Console) -> int:
    """Start this command again without a terminal; return the exit code."""
    log = joined_folder(run_id, name) / "join.log"
    command, hidden = conceal(own_command(BACKGROUND))
    with log.open("ab") as output:
        process = subprocess.Popen(
            command,
            env={**os.environ, **hidden, STARTED_AGAIN: "1"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    say = f"{name} joins run {run_id} in the background (process {process.pid}). It writes its progress, "
    say += f"and the address of its page, to {log}."
    console.print(say)
    console.print(f"`tessera status {run_id}` shows it, and `tessera leave {run_id} {name}` ends it.")
    return 0


def service_unit(run_id: str, final_code: int = 0) -> str:
    """Return a systemd unit that runs this command after each start of the machine; on a Mac, launchd's file.

    `final_code`: an exit code after which it is of no use to start again.
    Raises ConfigError for a path that a unit cannot hold.
    """
    if sys.platform == "darwin":
        return _launchd_agent(run_id)
    final = f"RestartPreventExitStatus={final_code}\n" if final_code else ""
    command = " ".join([_unit_program(sys.executable), *map(_unit_word, own_command(SERVICE)[1:])])
    return f"""\
[Unit]
Description=Tessera takes part in run {run_id}
After=network-online.target

[Service]
ExecStart={command}
WorkingDirectory={_unit_folder(str(Path.cwd()))}
# A service does not have your shell's variables, such as a bucket's key or HF_TOKEN. Write them into this file.
EnvironmentFile=-%h/.config/tessera/environment
Environment={AS_SERVICE}=1
# The participant finishes its work, and leaves, before its processes end.
KillMode=mixed
TimeoutStopSec=600
# If the kernel kills a shard for lack of memory, the participant replaces it.
OOMPolicy=continue
Restart=on-failure
RestartSec=60
SuccessExitStatus=130
{final}
[Install]
WantedBy=default.target
"""


def _unit_word(word: str) -> str:
    """Quote one word of a command line for a systemd unit.

    Unlike a shell, systemd reads escapes, specifiers and variables within single quotes, too.
    """
    escaped = (
        one if one.isprintable() and one != "\\" else "".join(f"\\x{byte:02x}" for byte in os.fsencode(one))
        for one in word
    )
    return shlex.quote("".join(escaped)).replace("%", "%%").replace("$", "$$")


def _unit_program(path: str) -> str:
    """systemd replaces no variables in the program's path, and refuses some characters there."""
    if not path.isprintable() or any(one in path for one in ("\\", "'", '"', "${", "$$")):
        raise ConfigError(f"systemd cannot start {path!r}: install Tessera in a folder with a plainer name.")
    return shlex.quote(path).replace("%", "%%")


def _unit_folder(path: str) -> str:
    """This setting has neither quotes nor escapes. A slash protects a space or a backslash at its end."""
    if any(unicodedata.category(one) in ("Cc", "Cs", "Cn") for one in path):
        raise ConfigError(f"A systemd unit cannot name the folder {path!r}: rename it, or run this in another one.")
    return path.replace("%", "%%") + "/" * path.endswith((" ", "\\"))


def _launchd_agent(run_id: str) -> str:
    with_variables = 'set -a; file=~/.config/tessera/environment; [ ! -f "$file" ] || . "$file"; exec "$@"'
    log = str(Path.home() / "Library" / "Logs" / f"tessera-{run_id}.log")
    agent = {
        "Label": f"tessera.{run_id}",
        "ProgramArguments": ["/bin/sh", "-c", with_variables, "tessera", sys.executable, *own_command(SERVICE)[1:]],
        "WorkingDirectory": str(Path.cwd()),
        "EnvironmentVariables": {"TESSERA_LAUNCHD": "1", AS_SERVICE: "1"},  # see `orchestrator.__main__`
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ThrottleInterval": 60,
        "ExitTimeOut": 600,
        "ProcessType": "Interactive",  # launchd throttles the CPU of other types
        "SoftResourceLimits": {"NumberOfFiles": 4096},
        "StandardOutPath": log,
        "StandardErrorPath": log,
    }
    return plistlib.dumps(agent).decode()


@dataclass
class Waiting:
    """A command that cannot work now.

    Args:
        folder: of its participant.
        note: tells other commands why it waits; empty when that ends.
        console: tells the user.
        sleep: waits for some seconds.
    """

    folder: Path
    note: Callable[[str], None]
    console: Console
    sleep: Callable[[float], None] = time.sleep
    _said: str = ""

    def until_allowed(self, allowance: Allowance) -> None:
        """Wait while the owner of this machine does not allow work."""
        while reason := allowance.reason(datetime.now()):
            self.wait(reason, WAIT_INTERVAL_S)
        self.note("")

    def until_reachable(self, find: Callable[[], list[str]]) -> list[str]:
        """Return the participants that `find` reaches. Raises its ConfigError if it has reached none for a day."""
        try:
            for _ in range(RETRIES):
                try:
                    return find()
                except ConfigError as error:
                    self.wait(str(error).removesuffix("."), RETRY_S)
            return find()
        finally:
            self.note("")

    def wait(self, reason: str, seconds: float) -> None:
        """Tell the user a new reason, and wait. Raises KeyboardInterrupt after `tessera leave`."""
        if reason != self._said:
            self._said = reason
            text = f"This machine waits: {reason}. Ctrl+C ends the command."
            self.note(reason)
            self.console.print(text)
        for _ in range(round(seconds / WAIT_INTERVAL_S)):
            self.sleep(WAIT_INTERVAL_S)
            if (self.folder / LEAVE).exists():
                raise KeyboardInterrupt


def comes_back(folder: Path, outcome: str, worked_s: float, *, has_slept: bool = False) -> bool:
    """Whether a command starts again: after a limit, and after a failure that follows a sleep or that no user sees."""
    if INTERRUPTED.is_set() or (folder / LEAVE).exists():
        return False
    if outcome == "failed":
        return has_slept or (STARTED_AGAIN in os.environ and worked_s > MIN_WORK_S)
    return outcome == "stopped" and (folder / LEFT_FOR_LIMIT).exists()


def start_again() -> None:
    """Replace this process by one with the same command line, because Ray cannot be started twice in one process."""
    end_service()
    command, hidden = conceal(own_command())
    os.execve(sys.executable, command, {**os.environ, **hidden, STARTED_AGAIN: "1"})


def start_other(arguments: Sequence[str]) -> None:
    """Replace this process by another `tessera` command, as if its person had typed that in this terminal."""
    environment = {key: value for key, value in os.environ.items() if key != STARTED_AGAIN}
    command, hidden = conceal([*PROGRAM, *arguments])
    os.execve(sys.executable, command, environment | hidden)


def pause(run_id: str, console: Console, *, resume: bool) -> int:
    """Pause this machine's work for a run that it has joined, or for all of them; return the exit code.

    Raises ConfigError if there is none.
    """
    folders = own_folders(run_id)
    if not folders:
        hint = " To continue a stopped training, repeat the command that started it." if resume else ""
        raise ConfigError(f"This machine has not joined {f'run {run_id}' if run_id else 'any run'}.{hint}")
    for folder in folders:
        if resume:
            (folder / PAUSE).unlink(missing_ok=True)
            when = "" if running_join(folder) else " after the next `tessera join`"
            console.print(f"This machine takes part in run {folder.parent.name} again{when}.")
        else:
            (folder / PAUSE).touch()
            last = "The last machine of a stage works until another one takes its place."
            if (folder / NOTICE).exists():
                last = "If nobody else has its stage, the others wait, too."
            console.print(
                f"This machine finishes its work for run {folder.parent.name}, and waits. `tessera resume` ends that. "
                + last,
            )
    return 0
