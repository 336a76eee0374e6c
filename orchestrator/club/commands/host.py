"""`tessera host` starts this machine's part of a club's run, and gathers the others by ticket."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group, typed_options
from orchestrator.cli.shared_flags import (
    LAN_HELP,
    add_config_arguments,
    add_verbose,
)

if TYPE_CHECKING:
    from orchestrator.club.operate.host_arguments import HostArguments


def declare(commands: Commands) -> None:
    """Declare the command."""
    host = commands.add(
        "host",
        _host,
        "Train and serve a model with friends. This machine holds one part; the others come with tickets.",
        "tessera host --config my-runs/club.yaml --name Olga --expect 3 --address olga.example.org",
        "tessera host",
        "tessera host --continue data.source=more.jsonl train.steps=60",
        "tessera host --config my-runs/club.yaml --config mine.yaml --service",
        "tessera host --found berlin.declaration oslo.declaration",
        group=Group.CLUBS,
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
    host.add_argument("--port", type=int, default=0, help="the one TCP port that members connect to (default: 7470)")
    host.add_argument(
        "--address",
        default="",
        metavar="HOST[:PORT]",
        help="name or address at which members reach that port (default: this machine's address)",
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
    add_verbose(host)


def _host(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.hosting import host_command
    from orchestrator.club.this_machine import ThisMachine

    return host_command(host_arguments(options), console, ThisMachine(options.command_line))


def host_arguments(options: argparse.Namespace) -> HostArguments:
    """Return the parsed flags with their types."""
    from orchestrator.club.host import HostOptions
    from orchestrator.club.operate.host_arguments import HostArguments

    return typed_options(HostArguments, options, asked=typed_options(HostOptions, options))


def _host_in_job(options: argparse.Namespace, arguments: Sequence[str], console: Console) -> int:
    """Host a club on the job's first node, and let the others take her lab's further seats."""
    from orchestrator.club.folder.further_boxes import has_one_command
    from orchestrator.club.folder.host_record import Training
    from orchestrator.club.folder.lab_seats import declared_boxes
    from orchestrator.slurm.job import correct_variables, job_id, node_count
    from orchestrator.slurm.requeued_work import with_requeue
    from orchestrator.slurm.slurm_seats import take_seats

    job_id()
    if options.service:
        raise ValueError("A job ends with its command, so it does not take --service.")
    club = Training.find("")
    has_cuts = club is not None and has_one_command(club.folder)  # its command then checks the nodes
    if not has_cuts and node_count() > (seats := 1 + len(declared_boxes())):
        raise ValueError(f"This job has more nodes than the host has declared: ask for --nodes={seats}.")

    def host() -> int:
        correct_variables(console.print)
        if not (options.relay or options.address or (club is not None and club.address)):
            console.print(
                "If this job is requeued on another node, the members may not find it. Name a --relay for that."
            )
        # Also on one node, because a preemption's GraceTime begins with a signal to the job's steps only.
        return take_seats(arguments, [], console.print, hosts=True)

    return with_requeue(host, lambda: True, console.print)


IN_SLURM_JOB = {"host": _host_in_job}
