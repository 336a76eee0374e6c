"""`tessera doctor` checks this machine, for a config or for the run of a ticket."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group
from orchestrator.cli.shared_flags import (
    add_config_arguments,
    read_config,
)
from orchestrator.environment.arguments.pasted_ticket import is_ticket
from sharding.extensions import Hook, MissingExtensionError

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig
    from orchestrator.run.doctor.finding import Finding


_FURTHER_CHECKS: Hook[Callable[[RunConfig], Iterable[Finding]]] = Hook(
    "orchestrator", "operate.hooks", "doctor_findings"
)
"""Lets extensions check the runs that this machine has already joined."""


def declare(commands: Commands) -> None:
    """Declare the command."""
    doctor = commands.add(
        "doctor",
        _doctor,
        "Check whether this machine can take part in a run, and say what to fix.",
        "tessera doctor",
        "tessera doctor tessera1-...",
        "tessera doctor --device",
        "tessera doctor --reach 203.0.113.5:7000",
        "tessera doctor --config run.yaml mesh.invitation_dir=invitation mesh.participants=[ivory-wolf]",
        group=Group.CLUSTER,
    )
    add_config_arguments(doctor)
    doctor.add_argument(
        "--reach",
        action="append",
        default=[],
        metavar="HOST:PORT",
        help="participant to connect to; with a ticket or an invitation, also measure the bandwidth to it (up to 4 GB)",
    )
    doctor.add_argument(
        "--device", action="store_true", help="compare the GPU with the CPU, and write a report to send in"
    )
    doctor.add_argument("--json", action="store_true", help="print JSON")


def _doctor(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.run.doctor.checkup import show_findings
    from orchestrator.run.doctor.device_proof import show_proof
    from tessera.dry_run import check_preparation, print_settings
    from tessera.own_parts import prepared

    # The tickets extension handles a ticket before this handler. Without the extension, refuse the ticket here:
    # read as a setting, its secret would be repeated in the error message.
    if options.set and is_ticket(options.set[0]):
        raise MissingExtensionError.needed_by("A ticket")
    config = read_config("doctor", options)
    if options.dry_run:
        check_preparation(config)
        return print_settings(config)
    if options.device:
        return show_proof(config.local, as_json=options.json, console=console)
    names_a_run = options.reach or config.mesh.invitation_dir
    checks = [] if names_a_run else _FURTHER_CHECKS.all()
    further = (finding for check in checks for finding in check(config))
    return show_findings(
        prepared(config, places=()), options.reach, as_json=options.json, console=console, further=further
    )
