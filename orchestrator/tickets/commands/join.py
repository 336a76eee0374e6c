"""`tessera join` takes part in a run, and `tessera pause` and `tessera resume` interrupt that."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import os
import re
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.command_modules import offered_by_commands
from orchestrator.cli.completion import (
    complete_assignment,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    LAN_HELP,
    add_verbose,
    mbit,
)

if TYPE_CHECKING:
    from orchestrator.tickets.operate.join import LaunchMode
    from orchestrator.tickets.ticket import Ticket


JOINED_RUN = "TESSERA_JOINED_RUN"
"""The variable that tells a command without arguments which run it was in, when it has started itself again."""
_SETTING = re.compile(r"[a-z_]+\.[a-z_.]+=")


@dataclasses.dataclass(frozen=True)
class JoinRequest:
    """What a `tessera join` asks for."""

    text: str
    """A ticket, a public line, or a run that this machine has joined before; empty for the one that it has."""
    settings: list[str]
    """This machine's own settings, as `key=value`, with those that flags stand for."""
    mode: LaunchMode
    options: argparse.Namespace


class JoinPart:
    """What an extension adds to `tessera join`. The methods are called in this order.

    Those that return an exit code end the command with it. They return None for what is not their kind of run.
    """

    def prepare_only(self, options: argparse.Namespace, console: Console) -> int | None:
        """Do what flags ask for instead of joining."""
        return None

    def recall(self, request: JoinRequest) -> JoinRequest:
        """Return the request with what this machine remembers of an earlier one."""
        return request

    def join_without_ticket(self, request: JoinRequest, console: Console) -> int | None:
        """Take part if the request's text is something else than a ticket."""
        return None

    def join_with_ticket(self, ticket: Ticket, request: JoinRequest, command_line: str, console: Console) -> int | None:
        """Take part with a ticket. `command_line` is for reports, so it lacks the ticket."""
        return None


def _parts() -> list[JoinPart]:
    return offered_by_commands("JOIN_PART")


class _JoinedByCommas(argparse.Action):
    """Collects the values of a repeated option in one text."""

    def __call__(self, parser: object, namespace: argparse.Namespace, values: object, option: object = None) -> None:
        earlier = getattr(namespace, self.dest)
        setattr(namespace, self.dest, f"{earlier},{values}" if earlier else values)


def declare(commands: Commands) -> None:
    """Declare the commands."""
    join = commands.add(
        "join",
        _join,
        "Join a run, with a ticket from the run's owner or with a public line.",
        "tessera join - < ticket.txt",
        "tessera join",
        "tessera join tessera-open1-... --name Ada",
        "tessera join tessera1-... --background --hours 22-7 --up 10mbit",
        "tessera join tessera1-... local.device=cuda mesh.listen=0.0.0.0:7000 mesh.advertise=203.0.113.5:7000",
        group=Group.LABS,
    )
    join.add_argument(
        "ticket", nargs="?", default="", metavar="TICKET", help="- reads it from stdin; a club remembers it"
    )
    settings = join.add_argument("set", nargs="*", metavar="section.key=value", help="settings of this machine")
    complete_with(settings, complete_assignment)
    join.add_argument("--ticket-file", default="", metavar="FILE", help="read the ticket there")
    join.add_argument("--address", default="", metavar="HOST:PORT", help="where the run is, if it has moved")
    join.add_argument("--up", type=mbit, metavar="10mbit", help="upload at most")
    join.add_argument("--gb-per-day", metavar="GB", help="pause until midnight after sending this much")
    join.add_argument("--hours", metavar="22-7", help="work only in these hours of the day")
    join.add_argument("--gpu-share", metavar="0.5", help="part of the time in which the GPU or processor is used")
    join.add_argument(
        "--allow-part",
        "--allow-block",
        dest="allow_block",
        action=_JoinedByCommas,
        default="",
        metavar="NAME",
        help="run this installed block, codec or optimizer without a question; it can be repeated",
    )
    join.add_argument("--lan", action="store_true", help=LAN_HELP)
    add_verbose(join)
    join.add_argument("--background", action="store_true", help="go on without this terminal")
    join.add_argument(
        "--service", action="store_true", help="print a systemd or launchd file that joins after each start"
    )
    join.set_defaults(finish_parsing=_hide_ticket_pieces)

    for name, handler, text in (
        ("pause", _pause, "Ask this machine to pause its work for the runs that it has joined."),
        (
            "resume",
            _resume,
            "Undo `tessera pause`. To continue a stopped training, repeat the command that started it.",
        ),
    ):
        command = commands.add(name, handler, text, f"tessera {name}", group=Group.OPEN_RUNS)
        command.add_argument(
            "run", nargs="?", default="", help="run id (default: all runs that this machine has joined)"
        )


def _hide_ticket_pieces(options: argparse.Namespace, rest: list[str]) -> list[str]:
    """The pieces of a ticket that has lost its beginning are a secret too, which an error message would repeat."""
    return [re.sub(r"^(-[\w-]{5})[\w-]{20,}$", r"\1...", argument) for argument in rest]


def flag_settings(options: argparse.Namespace) -> list[str]:
    """Return the settings that the flags of `tessera join` stand for."""
    values = {
        "limits.up_mbps": options.up,
        "limits.gb_per_day": options.gb_per_day,
        "limits.hours": options.hours,
        "limits.compute_share": options.gpu_share,
        "mesh.contacts": json.dumps([options.address]) if options.address else None,
        "serve.lan": "true" if options.lan else None,
        "telemetry.verbose": "true" if options.verbose else None,
    }
    return [f"{key}={value}" for key, value in values.items() if value is not None]


def _join(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.environment.arguments.pasted_ticket import is_ticket
    from orchestrator.run.doctor.checkup import warn_of_unused_proxies
    from orchestrator.run.local.join_lock import TakenElsewhereError

    given = dict(setting.partition("=")[::2] for setting in (options.ticket, *options.set))
    warn_of_unused_proxies(given.get("mesh.proxy", ""))
    for part in _parts():
        if (code := part.prepare_only(options, console)) is not None:
            return code
    try:
        return _take_part(_read_request(options), console)
    except TakenElsewhereError:  # two jobs of a lab that start together may have chosen the same node's seat
        if options.ticket_file or is_ticket(options.ticket):
            raise
        return _take_part(_read_request(options), console)


def _read_request(options: argparse.Namespace) -> JoinRequest:
    from orchestrator.environment.arguments.pasted_ticket import is_ticket
    from orchestrator.tickets.joining.background import STARTED_AGAIN
    from orchestrator.tickets.joining.ticket_file import TICKET_FILE, read_ticket
    from orchestrator.tickets.operate.join import LaunchMode

    text = options.ticket
    settings = options.set
    if options.ticket_file and text and ("=" not in text or is_ticket(text)):
        raise ValueError(f"Give either a ticket or {TICKET_FILE}, and not both.")
    if text and (options.ticket_file or _SETTING.match(text)):  # argparse has taken the first setting for the ticket
        settings = [text, *settings]
        text = ""
    if options.ticket_file:
        text = read_ticket(options.ticket_file)
    if STARTED_AGAIN in os.environ:  # it stays in its run
        text = text or os.environ.get(JOINED_RUN, "")
    if re.match("https?://", text, re.IGNORECASE) and not is_ticket(text):
        raise ValueError("This is the address of a page. Open it, and paste the `tessera join` command that it shows.")
    mode = LaunchMode.HERE
    if options.service:
        mode = LaunchMode.SERVICE
    elif options.background:
        mode = LaunchMode.BACKGROUND
    return JoinRequest(text, [*flag_settings(options), *settings], mode, options)


def _take_part(request: JoinRequest, console: Console) -> int:
    from orchestrator.tickets.joining.process_system import ProcessSystem
    from orchestrator.tickets.joining.ticket_config import is_renewed
    from orchestrator.tickets.joining.ticket_file import without_secret
    from orchestrator.tickets.operate.join import join_run
    from orchestrator.tickets.ticket import Ticket

    options = request.options
    parts = _parts()
    for part in parts:
        request = part.recall(request)
    for part in parts:
        if (code := part.join_without_ticket(request, console)) is not None:
            return code

    ticket = Ticket.decode(request.text, is_renewed)
    os.environ[JOINED_RUN] = f"{ticket.run_id}/{ticket.name}"
    with contextlib.suppress(OSError):
        without_secret(options.ticket)  # stored now, since the disk may be full when this command starts itself again
    command_line = options.command_line.replace(request.text, "TICKET")  # users share their reports
    for part in parts:
        if (code := part.join_with_ticket(ticket, request, command_line, console)) is not None:
            return code
    return join_run(
        request.text, request.settings, request.mode, ProcessSystem(command_line), console, options.allow_block
    )


def _pause(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.tickets.joining.background import pause

    return pause(options.run, console, resume=False)


def _resume(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.tickets.joining.background import pause

    return pause(options.run, console, resume=True)
