"""`tessera ticket --public`: prints, closes or replaces the line with which anybody can join an open run."""

from __future__ import annotations

import sys

from actors.transport.connections.address import on_loopback
from orchestrator.config.run_config import ConfigError
from orchestrator.installation.install_line import install_command
from orchestrator.run.local.active_runs import find_run
from orchestrator.run.public.files import OwnerFiles
from orchestrator.run.run_connection import load_owner


def print_public_line(
    run_id: str, owner: str, source: str = "", *, closes: bool = False, replaces: bool = False
) -> int:
    """Print the open line of a run, and return the exit code. The run need not be under way. Raises ConfigError.

    Args:
        run_id: empty for the newest run of this machine.
        owner: the folder with the owner's key; empty for the usual one.
        source: a git URL or a wheel of Tessera. A second line then installs it before it joins.
        closes: close the line instead.
        replaces: close it, and print a new one.
    """
    try:
        install = install_command(source) if source else ""
    except ValueError as error:
        raise ConfigError(f"--source: {error}.") from None
    run_id = run_id or find_run("", "", as_owner=True)[1]
    key = load_owner(run_id, owner, "print its public line")
    files = OwnerFiles(key.folder)
    if not files.doors.read():
        raise ConfigError(
            f"Run {run_id} is not open, so strangers could get its model. Start it with layout.reserved_stages=[-1]."
        )
    if closes or replaces:
        closed = "The line is closed: it admits nobody new, and those who take part stay."
        sys.stderr.write(f"{closed if files.close_line() else 'No line is open.'}\n")
    if closes:
        return 0
    line = files.line_for(key, run_id)
    sys.stderr.write(f"Anybody can contribute to {run_id} with this line, also after a resume. It has no secret.\n")
    if all(map(on_loopback, line.doors)):
        sys.stderr.write("It works only on this machine. For the internet, start the run with mesh.profile=wan.\n")
    join = f"tessera join {line.encode()}\n"
    sys.stdout.write(f"{join}{install} && {join}" if install else join)
    return 0
