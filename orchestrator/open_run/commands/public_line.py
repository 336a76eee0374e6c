"""`tessera ticket --public` prints the line of an open run, and `tessera join` contributes with it."""

from __future__ import annotations

import argparse
import os

from rich.console import Console

from orchestrator.cli.declaring import Commands, Handler
from orchestrator.tickets.commands.join import JOINED_RUN, JoinPart, JoinRequest


def extend(commands: Commands) -> None:
    """Add the flags of both commands."""
    ticket = commands["ticket"]
    ticket.add_argument("--public", action="store_true", help="print the line with which anybody joins an open run")
    ending = ticket.add_mutually_exclusive_group()
    ending.add_argument("--close", action="store_true", help="close the public line; contributors stay")
    ending.add_argument("--replace", action="store_true", help="close the public line, and print a new one")
    commands.wrap("ticket", _ticket)

    join = commands["join"]
    join.add_argument(
        "--name", default="", help="your public name in an open run (default: the last one, or a new one)"
    )
    join.add_argument("--account", default="", metavar="FILE", help="in an open run: the key of your first machine")


def _ticket(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if not (options.public or options.close or options.replace):
        return otherwise(options, console)
    from orchestrator.open_run.operate.public_line import print_public_line

    return print_public_line(options.run, options.owner, options.source, closes=options.close, replaces=options.replace)


class _Contributing(JoinPart):
    def join_without_ticket(self, request: JoinRequest, console: Console) -> int | None:
        from orchestrator.config.suggestions import quoted
        from orchestrator.open_run.admission.line import PublicLine, is_public_line
        from orchestrator.tickets.joining.background import STARTED_AGAIN

        options = request.options
        # A command that has started itself again has stored the account, whose file may be gone by now.
        account = "" if STARTED_AGAIN in os.environ else options.account
        if not is_public_line(request.text):
            if options.name or account:
                raise ValueError("--name and --account are for a public line. A ticket has its name already.")
            return None
        from orchestrator.open_run.contributor.joining import contribute

        line = PublicLine.decode(request.text)
        if stray := next((word for word in request.settings if "=" not in word), ""):
            raise ValueError(f"Cannot read {quoted(stray)}. A name follows --name, and a setting is section.key=value.")
        os.environ[JOINED_RUN] = line.run_id
        return contribute(line, options.name, account, request.settings, request.mode, console, options.allow_block)


JOIN_PART = _Contributing()
