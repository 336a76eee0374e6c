"""Keeps secrets out of the arguments of processes, which every account of a machine can read.

A process's environment is private. So a command line is cut before its first secret, and the rest travels in an
environment variable. The usual secret is a *ticket*, the line of text with which a machine joins a run.
`orchestrator/__main__.py` calls `hide_own_arguments` before it imports anything slow.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import sys
from collections.abc import Sequence

from orchestrator.environment.arguments.pasted_ticket import MAX_PASTED, packed_tickets, tickets_in, version_in

HIDDEN = "TESSERA_HIDDEN_ARGUMENTS"
"""The variable with the arguments that follow the visible ones, as JSON."""
STANDARD_INPUT = "-"

_SECRET = re.compile(
    r"""
    tessera\d+-[\w-]{40}  # a ticket, also an incomplete one
    | \btsk-[0-9a-f]{16}  # an API key
    | :(//)?[^/\s]*@      # a password or token before a host
    | ://\S*\?            # a signed URL
    | ^--prompt(=|$)
    """,
    re.VERBOSE | re.IGNORECASE,
)


def conceal(command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the visible part of a command, and the variables with which `reveal` completes it in the new process."""
    for place, argument in enumerate(command):
        if _SECRET.search(argument):
            return list(command[:place]), {HIDDEN: json.dumps(list(command[place:]))}
    return list(command), {}


def reveal() -> None:
    """Add the hidden arguments to those that Python shows. The system's list of processes does not change."""
    hidden = json.loads(os.environ.pop(HIDDEN, "[]"))
    sys.argv += hidden
    sys.orig_argv += hidden


def hide_own_arguments() -> None:
    """Re-execute this process with its secret arguments moved into the environment, if it has any.

    In the new process, the same call restores `sys.argv` and `sys.orig_argv`.
    """
    if HIDDEN in os.environ:
        reveal()
        return
    arguments = sys.argv[1:]
    visible, variables = conceal(arguments)
    if packed_tickets(" ".join(arguments)):  # mail may have broken it into pieces that look harmless
        command_words = 2 if arguments[0] == "slurm" else 1  # only the command's name stays, such as `slurm join`
        visible = visible[:command_words]
        variables = {HIDDEN: json.dumps(arguments[len(visible) :])}
    if variables and sys.orig_argv[-len(arguments) :] == arguments:  # else a program has made the arguments up
        program = [sys.executable, *sys.orig_argv[1 : -len(arguments)]]
        os.execve(sys.executable, [*program, *visible], os.environ | variables)


def with_piped_tickets(arguments: Sequence[str]) -> list[str]:
    """Return the arguments with the tickets from standard input in place of `-`. Raises ValueError.

    Afterwards, standard input is the terminal instead of the pipe, so that the command can still ask questions.
    """
    # If the arguments have a ticket already, a `-` may be a piece of that ticket.
    if STANDARD_INPUT not in arguments or version_in(" ".join(arguments)) is not None:
        return list(arguments)
    has_pipe = sys.stdin is not None and not sys.stdin.isatty()
    tickets = tickets_in(sys.stdin.buffer.read(MAX_PASTED)) if has_pipe else []
    if not tickets:
        raise ValueError("The standard input has no complete ticket. Paste the whole line, which begins with `echo`.")
    with contextlib.suppress(OSError), open("/dev/tty", "rb") as terminal:  # a job or a service has none
        os.dup2(terminal.fileno(), sys.stdin.fileno())
    sys.orig_argv[:] = _replaced(sys.orig_argv, tickets)  # the command restarts itself with these arguments
    return _replaced(arguments, tickets)


def _replaced(arguments: Sequence[str], tickets: Sequence[str]) -> list[str]:
    """Return the arguments with the tickets in place of the first `-`, and without `--ticket-file` before it."""
    if STANDARD_INPUT not in arguments:
        return list(arguments)
    place = arguments.index(STANDARD_INPUT)
    before = [word for word in arguments[:place] if word != "--ticket-file"]
    return [*before, *tickets, *arguments[place + 1 :]]
