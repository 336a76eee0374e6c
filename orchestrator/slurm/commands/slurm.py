"""`tessera slurm` is what a batch script runs. It trains or joins on the job's nodes, and requeues the job."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.command_modules import offered_by_commands
from orchestrator.cli.declaring import Commands, Group, parse_with
from orchestrator.cli.shared_flags import (
    read_config,
    with_verbose,
)

if TYPE_CHECKING:
    from orchestrator.config.run_config import RunConfig


InJob = Callable[[argparse.Namespace, Sequence[str], Console], int]
"""Runs a command in a job. It gets that command's options, and the arguments from which they were parsed."""


def declare(commands: Commands) -> None:
    """Declare the command."""
    actions: dict[str, InJob] = {"train": _train_in_job}
    for further in offered_by_commands("IN_SLURM_JOB"):
        actions |= further
    if "join" in commands:  # it comes with the extension of tickets
        actions["join"] = _join_in_job

    def run_action(options: argparse.Namespace, console: Console) -> int:
        inner = parse_with(commands[options.action], options.arguments)
        inner.command_line = options.command_line
        return actions[options.action](inner, options.arguments, console)

    slurm = commands.add(
        "slurm",
        run_action,
        "Train, host or join on the nodes of a Slurm job, which can requeue itself at its time limit.",
        "tessera slurm train --config my-runs/cluster.yaml",
        "tessera slurm host --config my-runs/new_model_club.yaml --expect 4 --relay server.example.org",
        "tessera slurm join --ticket-file tickets.txt",
        group=Group.CLUSTER,
    )
    slurm.add_argument("action", choices=tuple(actions), help="the command that the job stands for")
    slurm.add_argument("arguments", nargs=argparse.REMAINDER, metavar="ARGUMENT", help="those of that command")


def _train_in_job(options: argparse.Namespace, arguments: Sequence[str], console: Console) -> int:
    """Train on a Ray cluster of the job's nodes."""
    from actors.run_events.checkpoints import CheckpointCompleted
    from orchestrator.slurm.array_tasks import claim_run
    from orchestrator.slurm.idle_watch import IdleState, idle_limited
    from orchestrator.slurm.job import correct_variables, job_id
    from orchestrator.slurm.requeued_work import with_requeue
    from tessera import runs
    from tessera.dry_run import check_run, print_settings
    from tessera.own_parts import prepared

    config = with_verbose(read_config("train", options), options)
    if options.dry_run:
        # On a login node there is no job yet, whose number would name the run.
        check_run("train", dataclasses.replace(_with_job_cluster(config), run_id=config.run_id or "slurm-0"))
        return print_settings(config)
    job_id()
    config = _with_job_cluster(config)
    watcher = runs.command_watcher(config, console)

    def has_progressed() -> bool:
        if config.site.is_awaited:  # it may have waited for the other sites, which then wait for it
            return True
        events = watcher.telemetry.events() if watcher.telemetry is not None and watcher.trains else ()
        return any(event.name == CheckpointCompleted.__name__ for event in events)

    def train() -> int:
        claim_run(config, correct_variables(console.print))

        def idle_state() -> IdleState:
            return IdleState(config.mesh, watcher.awaited, watcher.has_advanced)

        with idle_limited(config.run_id, idle_state, console.print):
            return runs.run_command("train", prepared(config), options.command_line, console, watcher)

    return with_requeue(train, has_progressed, console.print)


def _with_job_cluster(config: RunConfig) -> RunConfig:
    """Return the config with the Ray cluster that the job starts. Raises ValueError if it names another."""
    from orchestrator.config.run_config import SLURM

    if config.ray.address not in ("", SLURM):
        raise ValueError("ray.address: the job starts its own Ray cluster, so leave this setting out.")
    return dataclasses.replace(config, ray=dataclasses.replace(config.ray, address=SLURM))


def _join_in_job(options: argparse.Namespace, arguments: Sequence[str], console: Console) -> int:
    """Take a seat on each of the job's nodes."""
    from orchestrator.environment.arguments.pasted_ticket import is_ticket
    from orchestrator.slurm.array_tasks import claim_tickets
    from orchestrator.slurm.job import correct_variables, job_id
    from orchestrator.slurm.requeued_work import with_requeue
    from orchestrator.slurm.slurm_seats import take_seats
    from orchestrator.tickets.joining.ticket_file import TICKET_FILE, read_tickets

    job_id()
    if options.background or options.service:
        raise ValueError("A job ends with its command, so it takes neither --background nor --service.")
    tickets = [word for word in arguments if is_ticket(word)]
    others = [word for word in arguments if not is_ticket(word)]
    if options.ticket_file:
        tickets += read_tickets(options.ticket_file)
        if not tickets:
            raise ValueError(f"{options.ticket_file} has no complete ticket.")
        parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument(TICKET_FILE)
        _, others = parser.parse_known_args(others)

    def join() -> int:
        return take_seats(others, claim_tickets(tickets, correct_variables(console.print)), console.print)

    return with_requeue(join, lambda: True, console.print)
