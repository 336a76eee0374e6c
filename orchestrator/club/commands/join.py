"""`tessera join` in a club: its tickets, its remembered command, and the steps with which a lab founds it."""

from __future__ import annotations

import argparse
import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands
from orchestrator.club.formats.tickets import is_of_club
from orchestrator.tickets.commands.join import JoinPart, JoinRequest, flag_settings

if TYPE_CHECKING:
    from orchestrator.tickets.ticket import Ticket


def extend(commands: Commands) -> None:
    """Add the flags with which labs found a club and go on with it."""
    join = commands["join"]
    join.add_argument(
        "--sites", default="", metavar="FILE", help="only declare your lab as this participants file has it, and end"
    )
    join.add_argument(
        "--approve",
        default="",
        metavar="FILE",
        help="only approve this founding of labs, or the next run of the club of this name, and end",
    )
    join.add_argument("--code", default="", help="with --approve: agree without a question if the run has this code")
    join.add_argument(
        "--continue",
        dest="continues",
        action="store_true",
        help="in a lab's job: wait for the host's next run, although the training has finished",
    )


class _OnSpareNode(JoinRequest):
    """The job has more nodes than its lab needs. Its first node says so, and this one must not take another's seat."""


class _Membership(JoinPart):
    def prepare_only(self, options: argparse.Namespace, console: Console) -> int | None:
        if not (options.approve or options.code or options.sites):
            return None
        from orchestrator.club.operate.host_arguments import refuse_in_founding

        refuse_in_founding(
            {"--continue": options.continues, "--service": options.service, "--background": options.background}
        )
        return _approve(options, console) if options.approve or options.code else _declare_lab(options, console)

    def recall(self, request: JoinRequest) -> JoinRequest:
        from actors.participant.storage.state_dir import joined_folders

        if request.text and not joined_folders(request.text):
            return request
        from orchestrator.club.folder.lab_seats import is_spare_node
        from orchestrator.club.folder.remembered import hosting_labs_folder, remembered_join

        if is_spare_node(request.text):
            return _OnSpareNode(**vars(request))
        if (folder := hosting_labs_folder(request.text)) is not None:
            return _AsHost(**vars(request), folder=folder)
        text, settings = remembered_join(request.text, request.settings)
        return dataclasses.replace(request, text=text, settings=settings)

    def join_without_ticket(self, request: JoinRequest, console: Console) -> int | None:
        if isinstance(request, _OnSpareNode):
            return 0
        if not isinstance(request, _AsHost):
            return None
        from orchestrator.club.operate.host_arguments import arguments_in
        from orchestrator.club.operate.hosting import host_command
        from orchestrator.club.this_machine import ThisMachine

        options = request.options
        _refuse_guests_flags(options, request.folder)
        arguments = arguments_in(request.folder, request.settings, continues=options.continues)
        return host_command(arguments, console, ThisMachine(options.command_line))

    def join_with_ticket(self, ticket: Ticket, request: JoinRequest, command_line: str, console: Console) -> int | None:
        if not is_of_club(ticket.settings):
            return None
        from orchestrator.club.operate.hosted_join import join_hosted

        options = request.options
        return join_hosted(
            ticket,
            request.settings,
            request.mode,
            command_line,
            console,
            options.allow_block,
            continues=options.continues,
        )


JOIN_PART = _Membership()


@dataclasses.dataclass(frozen=True)
class _AsHost(JoinRequest):
    """The request of a lab that hosts its club, or once did. It has no ticket, so it runs as `tessera host`."""

    folder: Path


def _refuse_guests_flags(options: argparse.Namespace, folder: Path) -> None:
    flags = {
        "name": "--name",
        "account": "--account",
        "allow_block": "--allow-part",
        "background": "--background",
        "service": "--service",
    }
    if given := [flag for option, flag in flags.items() if option in options and vars(options)[option]]:
        raise ValueError(
            f"{folder.name} hosts {folder.parent.name}, or once did, so `tessera join` runs as `tessera host` here. "
            f"Leave out {' and '.join(given)}."
        )


def _declare_lab(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.founding.joining import declare_lab
    from orchestrator.config.job_files import check_folder_outside_job
    from orchestrator.environment.arguments.pasted_ticket import is_ticket
    from orchestrator.tickets.joining.ticket_config import is_renewed
    from orchestrator.tickets.joining.ticket_file import TICKET_FILE, read_tickets
    from orchestrator.tickets.ticket import Ticket

    check_folder_outside_job("join --sites")
    settings = [*flag_settings(options), *options.set]
    texts = read_tickets(options.ticket_file) if options.ticket_file else []
    if is_ticket(options.ticket):
        texts.append(options.ticket)
    elif "=" in options.ticket:  # argparse has taken the first setting for the ticket
        settings = [options.ticket, *settings]
    if not texts:
        raise ValueError(f"--sites needs your lab's tickets. Name the file that the host has sent with {TICKET_FILE}.")
    declare_lab([Ticket.decode(text, is_renewed) for text in texts], options.sites, settings, Path(), console)
    return 0


def _approve(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.founding.joining import approve_founding

    if not options.approve:
        raise ValueError("--code goes with --approve, which names the file that the host has sent.")
    settings = [word for word in (options.ticket, *options.set) if word]
    has_flags = any(not setting.startswith("telemetry.") for setting in flag_settings(options))
    if options.ticket_file or options.sites or has_flags or not all(word.startswith("data.") for word in settings):
        raise ValueError(
            "--approve takes no ticket, and only settings such as data.source. Give others to `tessera join --sites`."
        )
    return 0 if approve_founding(Path(options.approve), options.code, console, settings) else 1
