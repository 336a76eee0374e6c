"""The commands with which people start a club or join a run, and those about their tickets."""

from __future__ import annotations

import argparse
import re

from rich.console import Console

from orchestrator.cli.completion import complete_assignment, complete_run, complete_with
from orchestrator.cli.declaring import (
    ADDRESS_HELP,
    LAN_HELP,
    OWNER_HELP,
    RUN_HELP,
    Subcommands,
    add_command,
    add_config_arguments,
    mbit,
)


class _JoinedByCommas(argparse.Action):
    """Collects the values of a repeated option in one text."""

    def __call__(self, parser: object, namespace: argparse.Namespace, values: object, option: object = None) -> None:
        earlier = getattr(namespace, self.dest)
        setattr(namespace, self.dest, f"{earlier},{values}" if earlier else values)


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    _add_host(commands)
    _add_ticket(commands)
    _add_join(commands)
    _add_pause_and_resume(commands)
    _add_owner_commands(commands)
    _add_relay(commands)


def _add_host(commands: Subcommands) -> None:
    host = add_command(
        commands,
        "host",
        _host,
        "Train and serve a model with friends. This machine holds one part; the others come with tickets.",
        "tessera host --config my-runs/club.yaml --name Olga --expect 3 --address olga.example.org",
        "tessera host",
        "tessera host --continue data.source=more.jsonl train.steps=60",
        "tessera host --config my-runs/club.yaml --config mine.yaml --service",
        "tessera host --found berlin.declaration oslo.declaration",
    )
    add_config_arguments(host)
    host.add_argument("--name", default="", help="your name, as the others and the records show it (default: host)")
    host.add_argument(
        "--expect",
        type=int,
        default=0,
        metavar="N",
        help="wait for N people, you included (default: start as soon as the machines cover the model)",
    )
    host.add_argument(
        "--relay", default="", metavar="HOST[:PORT]", help="if you cannot open a port: the machine with `tessera relay`"
    )
    host.add_argument("--port", type=int, default=0, help="the one TCP port that friends connect to (default: 7470)")
    host.add_argument(
        "--address",
        default="",
        metavar="HOST[:PORT]",
        help="name or address at which friends reach that port (default: this machine's address)",
    )
    host.add_argument(
        "--sites", default="", metavar="FILE", help="only invite the labs of this participants file, and end"
    )
    host.add_argument(
        "--found", nargs="*", metavar="FILE", help="only cut the stages for the labs with these declarations, and end"
    )
    host.add_argument(
        "--cut-anew",
        nargs="*",
        metavar="FILE",
        help="only ask the trustees to train on with the labs of --sites, given the new ones' declarations, and end",
    )
    host.add_argument(
        "--continue",
        dest="continues",
        action="store_true",
        help="train the next version, unless nothing is new; settings that you do not name stay as they were",
    )
    host.add_argument(
        "--from",
        dest="start",
        type=int,
        default=0,
        metavar="VERSION",
        help="train on from this version (default: the one that answers)",
    )
    host.add_argument("--serve", dest="serves", type=int, default=0, metavar="VERSION", help="let this version answer")
    host.add_argument(
        "--abandon", dest="abandons", action="store_true", help="give up the version that is being trained"
    )
    host.add_argument(
        "--check", action="store_true", help="only say whether it would change the version; exit code 1 if not"
    )
    host.add_argument(
        "--take-over", action="store_true", help="as a member, become the host once the trustees or the host agree"
    )
    host.add_argument(
        "--service", action="store_true", help="print a systemd or launchd file that hosts after each start"
    )
    host.add_argument("--lan", action="store_true", help=LAN_HELP)
    host.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")


def _host(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.commands.host import host_command

    return host_command(options, options.command_line, console)


def _add_ticket(commands: Subcommands) -> None:
    ticket = add_command(
        commands,
        "ticket",
        _ticket,
        "Print a command with which one more participant joins a run (owner or delegate).",
        "tessera ticket --name Ada",
        "tessera ticket 1217-093000-otter",
        "tessera ticket open-8b --public",
    )
    complete_with(ticket.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    ticket.add_argument("--name", default="", help="of the person who gets it (default: a made-up name)")
    ticket.add_argument("--days", type=int, default=90, metavar="N", help="how long it is valid unless it is renewed")
    ticket.add_argument(
        "--machines", type=int, default=1, metavar="N", help="print N tickets with one share of the model together"
    )
    ticket.add_argument(
        "--source", default="", metavar="URL", help="also print a line that installs Tessera from this git URL or wheel"
    )
    ticket.add_argument(
        "--renew", action="store_true", help="for the club's machine with this --name, whose ticket has ended"
    )
    ticket.add_argument("--public", action="store_true", help="print the line with which anybody joins an open run")
    ending = ticket.add_mutually_exclusive_group()
    ending.add_argument("--close", action="store_true", help="close the public line; contributors stay")
    ending.add_argument("--replace", action="store_true", help="close the public line, and print a new one")
    ticket.add_argument("--site", default="", metavar="NAME", help="count it for the share of this site (owner only)")
    ticket.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    ticket.add_argument("--delegate", default="", metavar="FOLDER", help="what `tessera delegate` has written")
    ticket.add_argument("--address", default="", help=ADDRESS_HELP)


def _ticket(options: argparse.Namespace, console: Console) -> int:
    closes = getattr(options, "close", False)
    replaces = getattr(options, "replace", False)
    if getattr(options, "public", False) or closes or replaces:
        from orchestrator.open_run.operate.public_line import print_public_line

        return print_public_line(options.run, options.owner, options.source, closes=closes, replaces=replaces)
    from orchestrator.run.operate.ticket import print_ticket

    return print_ticket(
        options.run,
        options.address,
        options.owner,
        options.days,
        options.machines,
        options.delegate,
        options.site,
        options.name,
        options.source,
        getattr(options, "renew", False),
    )


def _add_join(commands: Subcommands) -> None:
    join = add_command(
        commands,
        "join",
        _join,
        "Join a run, with a ticket from the run's owner or with a public line.",
        "tessera join - < ticket.txt",
        "tessera join",
        "tessera join tessera-open1-... --name Ada",
        "tessera join tessera1-... --background --hours 22-7 --up 10mbit",
        "tessera join tessera1-... local.device=cuda mesh.listen=0.0.0.0:7000 mesh.advertise=203.0.113.5:7000",
    )
    join.add_argument(
        "ticket", nargs="?", default="", metavar="TICKET", help="- reads it from stdin; a club remembers it"
    )
    settings = join.add_argument("set", nargs="*", metavar="section.key=value", help="settings of this machine")
    complete_with(settings, complete_assignment)
    join.add_argument("--ticket-file", default="", metavar="FILE", help="read the ticket there")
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
    join.add_argument("--address", default="", metavar="HOST:PORT", help="where the run is, if it has moved")
    join.add_argument(
        "--name", default="", help="your public name in an open run (default: the last one, or a new one)"
    )
    join.add_argument("--account", default="", metavar="FILE", help="in an open run: the key of your first machine")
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
    join.add_argument("--verbose", action="store_true", help="print every event as each participant reports it")
    join.add_argument("--background", action="store_true", help="go on without this terminal")
    join.add_argument(
        "--service", action="store_true", help="print a systemd or launchd file that joins after each start"
    )
    join.set_defaults(finish_parsing=_hide_ticket_pieces)


def _hide_ticket_pieces(options: argparse.Namespace, rest: list[str]) -> list[str]:
    """The pieces of a ticket that has lost its beginning are a secret too, which an error message would repeat."""
    return [re.sub(r"^(-[\w-]{5})[\w-]{20,}$", r"\1...", argument) for argument in rest]


def _join(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.cli.commands.join import join_command

    return join_command(options, console)


def _add_pause_and_resume(commands: Subcommands) -> None:
    for name, handler, text in (
        ("pause", _pause, "Ask this machine to pause its work for the runs that it has joined."),
        (
            "resume",
            _resume,
            "Undo `tessera pause`. To continue a stopped training, repeat the command that started it.",
        ),
    ):
        command = add_command(commands, name, handler, text, f"tessera {name}")
        command.add_argument(
            "run", nargs="?", default="", help="run id (default: all runs that this machine has joined)"
        )


def _pause(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.joining.background import pause

    return pause(options.run, console, resume=False)


def _resume(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.joining.background import pause

    return pause(options.run, console, resume=True)


def _add_owner_commands(commands: Subcommands) -> None:
    revoke = add_command(
        commands,
        "revoke",
        _revoke,
        "Remove participants from a run for good, or take back tickets that nobody has used yet (run owner only).",
        "tessera revoke 1217-093000-otter amber-bear",
    )
    complete_with(revoke.add_argument("run", help="run id"), complete_run)
    revoke.add_argument("names", nargs="+", metavar="NAME", help="of a participant, or of a delegate")
    renew = add_command(
        commands,
        "renew",
        _renew,
        "Extend the tickets of the participants that serve a stage now (run owner only).",
        "tessera renew",
    )
    complete_with(renew.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    delegate = add_command(
        commands,
        "delegate",
        _delegate,
        "Let another person print tickets (run owner only).",
        "tessera delegate 1217-093000-otter lab",
    )
    complete_with(delegate.add_argument("run", help="run id"), complete_run)
    delegate.add_argument("name", metavar="NAME", help="the names of that person's tickets begin with it")
    delegate.add_argument("--out", default="", metavar="FOLDER", help="new folder for the key (default: NAME)")
    delegate.add_argument(
        "--separate", action="store_true", help="give each of its tickets a share of the model, not all together"
    )
    for command in (revoke, renew, delegate):
        command.add_argument("--owner", default="", metavar="FOLDER", help=OWNER_HELP)
    for command in (revoke, renew):
        command.add_argument("--address", default="", help=ADDRESS_HELP)


def _revoke(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.owner import revoke

    return revoke(options.run, options.names, options.address, options.owner, console)


def _renew(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.owner import renew

    return renew(options.run, options.address, options.owner, console)


def _delegate(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.operate.owner import delegate

    return delegate(options.run, options.name, options.out, options.owner, console, separate=options.separate)


def _add_relay(commands: Subcommands) -> None:
    def rate(text: str) -> float:
        if not (mbps := float(mbit(text))) >= 0:
            raise ValueError(text)
        return mbps

    relay = add_command(
        commands,
        "relay",
        _relay,
        "Lend a port of this machine to a club, whose members then meet there, also while the host is off.",
        "tessera relay KEY --up 100mbit",
    )
    relay.add_argument("key", metavar="KEY", help="the host's public key, as `tessera host --relay` prints it")
    relay.add_argument("--port", type=int, default=7470, help="the TCP port for host and friends (default: 7470)")
    relay.add_argument("--listen", default="", metavar="HOST", help="listen at this address only (default: at all)")
    relay.add_argument("--up", type=rate, default=0.0, metavar="100mbit", help="upload at most")


def _relay(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.relay import relay_command

    return relay_command(options.key, options.listen, options.port, options.up, console)
