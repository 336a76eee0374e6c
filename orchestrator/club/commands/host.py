"""`tessera host` starts this machine's part of a club's run, and gathers the others by ticket."""

from __future__ import annotations

import argparse
import dataclasses
import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group, typed_options
from orchestrator.cli.shared_flags import (
    LAN_HELP,
    add_config_arguments,
    add_verbose,
)

if TYPE_CHECKING:
    from orchestrator.club.folder.host_record import Training
    from orchestrator.club.host import HostOptions
    from orchestrator.club.operate.host_arguments import HostArguments, HostConfig
    from orchestrator.club.system import CommandSystem
    from orchestrator.config.run_config import RunConfig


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
    add_verbose(host)


def _host(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.this_machine import ThisMachine

    return host_command(host_arguments(options), console, ThisMachine(options.command_line))


def host_arguments(options: argparse.Namespace) -> HostArguments:
    """Return the parsed flags with their types."""
    from orchestrator.club.host import HostOptions
    from orchestrator.club.operate.host_arguments import HostArguments

    return typed_options(HostArguments, options, asked=typed_options(HostOptions, options))


def host_command(arguments: HostArguments, console: Console, system: CommandSystem) -> int:
    """Train and then serve, until this machine goes away; return the exit code. Raises ValueError, OSError."""
    from orchestrator.club import runner
    from orchestrator.club.operate.host_arguments import Action, found, resolve_host_config
    from orchestrator.run.doctor.checkup import warn_of_unused_proxies
    from tessera import runs

    host = resolve_host_config(arguments, is_restarted=system.is_restarted)
    warn_of_unused_proxies(host.config.mesh.proxy)
    runs.check_command("host", host.config)
    match arguments.action(is_restarted=system.is_restarted):
        case Action.PRINT:
            return _print(host, arguments)
        case Action.FOUND:
            return _start(partial(found, arguments), host, console, system)
        case Action.CHECK:
            return _start(runner.check_host, host, console, system)
        case Action.TAKE_OVER:
            return _take_over(host, console, system)
        case Action.RUN:
            return _start(runner.host, host, console, system)


def _print(host: HostConfig, arguments: HostArguments) -> int:
    from orchestrator.club.host import training_of
    from orchestrator.config.loading import as_settings, as_yaml
    from orchestrator.run.joining.background import service_unit
    from tessera.dry_run import check_run

    config = host.config
    training_of(config, host.asked)  # it refuses what a start would
    if arguments.dry_run:
        check_run("host", config)
    sys.stdout.write(service_unit(config.run_id) if arguments.service else as_yaml(config, values_of=as_settings))
    return 0


def _start(
    work: Callable[[RunConfig, Training, HostOptions, frozenset[str], Console, CommandSystem], int],
    host: HostConfig,
    console: Console,
    system: CommandSystem,
) -> int:
    """Find the club, and load the config's data sources and custom parts for the work."""
    from orchestrator.club.host import training_of
    from orchestrator.club.host_config import other_clubs
    from tessera.own_parts import prepared

    training = training_of(host.config, host.asked)
    if not system.is_restarted:
        for line in other_clubs(host.config.run_id):
            console.print(line)
    given = host.given | {"serve.lan"} if host.config.serve.lan else host.given
    return work(prepared(host.config), training, host.asked, given, console, system)


def _take_over(host: HostConfig, console: Console, system: CommandSystem) -> int:
    from orchestrator.club import runner
    from orchestrator.club.founding.taking_over import take_over_cuts
    from orchestrator.club.succession import inherited_club, take_over
    from tessera.own_parts import prepared

    asked = host.asked
    club = inherited_club(host.config.run_id, asked.name, takes_over=True)
    if club is not None:
        asked = dataclasses.replace(asked, name=club.folder.name)
        if club.state().has_cuts:
            return take_over_cuts(club, prepared(host.config), asked, host.given, console.print, system)
    config = prepared(host.config)
    take_over(config, asked.port, asked.address, asked.relay, console.print, system=system, name=asked.name)
    return _start(runner.host, dataclasses.replace(host, asked=asked), console, system)


def _host_in_job(options: argparse.Namespace, arguments: Sequence[str], console: Console) -> int:
    """Host a club on the job's first node, and let the others take her lab's further seats."""
    from orchestrator.club.folder.host_record import Training
    from orchestrator.club.folder.lab_seats import declared_boxes
    from orchestrator.run.joining.slurm_seats import take_seats
    from orchestrator.run.slurm.job import correct_variables, job_id, node_count
    from orchestrator.run.slurm.requeued_work import with_requeue

    job_id()
    if options.service:
        raise ValueError("A job ends with its command, so it does not take --service.")
    if node_count() > (seats := 1 + len(declared_boxes())):
        raise ValueError(f"This job has more nodes than the host has declared: ask for --nodes={seats}.")

    def host() -> int:
        correct_variables(console.print)
        club = Training.find("")
        if not (options.relay or options.address or (club is not None and club.address)):
            console.print(
                "If this job is requeued on another node, the members may not find it. Name a --relay for that."
            )
        # Also on one node, because a preemption's GraceTime begins with a signal to the job's steps only.
        return take_seats(arguments, [], hosts=True)

    return with_requeue(host, lambda: True, console.print)


IN_SLURM_JOB = {"host": _host_in_job}
