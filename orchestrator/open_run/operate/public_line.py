"""Prints, closes or replaces the line with which anybody can join an open run."""

from __future__ import annotations

import socket
import sys

from orchestrator.config.run_config import ConfigError
from orchestrator.open_run.admission import preflight
from orchestrator.open_run.admission.files import OwnerFiles
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.run.control.run_connection import load_owner
from orchestrator.run.local.active_runs import find_run
from orchestrator.tickets.operate.ticket import installation_from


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
    install = installation_from(source)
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
    sys.stderr.writelines(f"{sentence}\n" for sentence in _verdict(files, line))
    join = f"tessera join {line.encode()}\n"
    sys.stdout.write(f"{join}{install} && {join}" if install else join)
    return 0


def _verdict(files: OwnerFiles, line: PublicLine) -> list[str]:
    """Return whether strangers can use a line, and what they would meet."""
    note = files.note()
    obstacles = preflight.door_warnings(line.doors)
    is_open = preflight.is_listening([note.address] if note.machine == socket.gethostname() else line.doors)
    if not is_open:
        obstacles.append(
            "The admission server is closed, since the run is stopped or has lost its driver. The command that has "
            "started the run opens it again, and those who use the line wait until then."
        )
    warnings = [*obstacles, *note.warnings]
    warnings += preflight.site_warnings(note.page, is_written=is_open, run_id=line.run_id)
    if obstacles:
        first = f"This is the line of {line.run_id}, also after a resume. It has no secret. Before you publish it:"
    else:
        first = f"Anybody can contribute to {line.run_id} with this line, also after a resume. It has no secret."
    return [first, *(f"Warning: {warning}" for warning in warnings), *([f"Page: {note.page}"] if note.page else [])]
