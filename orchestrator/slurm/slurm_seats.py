"""Runs `tessera join` once on each node of a job. As a program, it is that task, and takes its node's ticket."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from orchestrator.environment.arguments.secret_arguments import conceal, reveal
from orchestrator.run.ending.errors import TerminatedError
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.slurm.job import SlurmError, job_fields, node_count, on_each_node, without_options
from orchestrator.slurm.requeue import is_preempted
from orchestrator.slurm.retries import with_retries
from orchestrator.tickets.joining.ticket_file import without_secret

TICKETS = "TESSERA_SEAT_TICKETS"
"""The variable that carries the tickets to the nodes. Every user of a node could read them in an argument."""
HOSTS = "TESSERA_FIRST_SEAT_HOSTS"
"""The variable that is not empty if the job's first node is the host of a club, and the others its lab's boxes."""


def take_seats(
    arguments: Sequence[str], tickets: Sequence[str], notify: Callable[[str], None], *, hosts: bool = False
) -> int:
    """Take part until all seats have ended, and return the highest exit code. SIGTERM lets them leave.

    Args:
        arguments: of `tessera join`, without a ticket.
        tickets: one for each node; none with a public line, or for a lab that has declared its boxes.
        notify: called with each line that the user should see.
        hosts: whether the arguments are those of `tessera host`, which the first node runs. The others join it.

    Seats that fail are started again, as `with_retries` says. Raises ConfigError.
    """
    if tickets and len(tickets) < node_count():
        raise SlurmError(
            f"A ticket is one seat, and the job has {node_count()} nodes. Put a ticket for each into one file, and "
            "name that with --ticket-file."
        )
    command, hidden = conceal(on_each_node(__name__, *arguments))
    environment = without_options(os.environ) | hidden
    environment[TICKETS] = " ".join(tickets)
    environment[HOSTS] = "1" if hosts else ""
    environment["SLURM_LABELIO"] = "1"  # lines begin with their node's number
    return with_retries(partial(_run_step, command, environment), notify)


def _run_step(command: Sequence[str], environment: Mapping[str, str]) -> int:
    try:
        step = subprocess.Popen(command, stdin=subprocess.DEVNULL, env=environment)
    except OSError as error:
        raise SlurmError(f"Cannot run `srun`: {error.strerror}.") from None
    while step.returncode is None:
        try:
            step.wait()
        except TerminatedError:
            step.send_signal(signal.SIGUSR1)  # srun passes it on, but would answer SIGTERM with SIGKILL
            INTERRUPTED.set()
    if step.returncode and is_preempted(job_fields()):  # Slurm has then signalled only the tasks
        INTERRUPTED.set()
    return step.returncode


def main() -> None:
    """Become this node's `tessera join`, or `tessera host`."""
    reveal()
    tickets = os.environ.pop(TICKETS).split()
    ticket = [without_secret(tickets[int(os.environ["SLURM_NODEID"])])] if tickets else []
    command = ["join", *ticket, *sys.argv[1:]]
    if os.environ.pop(HOSTS, ""):
        asks_for_run = any(word.startswith(("--continue", "--from", "--serve")) for word in sys.argv[1:])
        further_box = ["join", "--continue"] if asks_for_run else ["join"]
        command = ["host", *sys.argv[1:]] if os.environ["SLURM_NODEID"] == "0" else further_box
    command, hidden = conceal([sys.executable, "-P", "-m", "orchestrator", *command])
    os.environ.update(hidden)
    os.execv(sys.executable, command)


if __name__ == "__main__":
    main()
