"""The commands that take a run config. Each function returns the exit code, and raises ValueError for a mistake."""

from __future__ import annotations

import argparse
import dataclasses
import math
from collections.abc import Callable, Sequence
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console

from checkpoint.storage.urls import local_path
from checkpoint.storage.user_folders import absolute_path
from orchestrator.artifacts.saved.continued_config import load_for
from orchestrator.cli.declaring import Handler
from orchestrator.cli.joining.examine import examine_ticket
from orchestrator.config.job_files import check_outside_job
from orchestrator.config.loading import given_keys, load
from orchestrator.config.paths import REPORT
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.tickets import is_ticket
from tessera import runs
from tessera.dry_run import check_preparation, check_run, print_settings
from tessera.own_parts import for_planning, prepared, with_parts
from tessera.source_process import source_writer

if TYPE_CHECKING:
    from orchestrator.planning.trial.candidates import Candidate
    from orchestrator.planning.trial.runner import TrialOptions


Work = Callable[[RunConfig, argparse.Namespace, Console], int]
Check = Callable[[RunConfig, argparse.Namespace], object]


def _with_config(check: Check) -> Callable[[Work], Handler]:
    """Return a decorator that reads the config for a command. A dry run calls `check` instead, and prints it."""

    def decorate(work: Work) -> Handler:
        @wraps(work, assigned=("__name__", "__qualname__", "__doc__"))
        def handler(options: argparse.Namespace, console: Console) -> int:
            command = getattr(options, "command", "")
            follows = getattr(options, "routes", "")
            config = load_for(command, options.config, options.set, offline=options.dry_run, follows=follows)
            if getattr(options, "verbose", False):
                config = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, verbose=True))
            if options.dry_run:
                check(config, options)
                return print_settings(config)
            return work(config, options, console)

        return handler

    return decorate


def _check_reading(config: RunConfig, options: argparse.Namespace) -> None:
    check_preparation(config)


def _check_simulation(config: RunConfig, options: argparse.Namespace) -> None:
    check_run("simulate", config)
    if options.trace:
        check_trace_speed(options.trace_speed)


def _check_slurm(config: RunConfig, options: argparse.Namespace) -> None:
    from orchestrator.cli.commands.slurm import with_job_cluster

    check_run("train", with_job_cluster(config))


def _check_trial(config: RunConfig, options: argparse.Namespace) -> None:
    from orchestrator.planning.trial.arms import check_can_try

    _, _, others = _trial_arguments(config, options)
    for candidate in (check_preparation(config), *(other.config for other in others)):
        check_can_try(candidate)


def _check_invitation(config: RunConfig, options: argparse.Namespace) -> None:
    from orchestrator.run.participants.invitations import invited_addresses
    from orchestrator.run.participants.site_shares import invited_groups
    from orchestrator.run.preparation.resolve import with_run_id

    check_outside_job("--out", options.out)
    config = with_run_id(check_preparation(config))
    runs.check_command("invite", config)
    sized = dataclasses.replace(config.model, vocab_size=config.model.vocab_size or 256)  # the tokenizer is not read
    config = dataclasses.replace(config, model=sized)
    invited_groups(config, invited_addresses(config, options.address), options.site)


@_with_config(_check_simulation)
def simulate_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Train on a local Ray cluster, with the joins and removals of `--trace` if there is one."""
    config = prepared(config, source_writer("simulate", config))
    if options.trace:
        config = with_trace(config, options.trace, options.trace_speed)
    return runs.run_command("simulate", config, options.command_line, console)


@_with_config(lambda config, _: check_run("train", config))
def train_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Train on an existing Ray cluster."""
    config = prepared(config, source_writer("train", config))
    return runs.run_command("train", config, options.command_line, console)


@_with_config(_check_slurm)
def slurm_train_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Train on the nodes of a Slurm job."""
    from orchestrator.cli.commands.slurm import train_in_job

    return train_in_job(config, options.command_line, console)


@_with_config(lambda config, _: check_run("reference", config))
def reference_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Train in this process."""
    config = prepared(config, places=REPORT)
    return runs.run("reference", config, options.command_line, console, routes=getattr(options, "routes", ""))


@_with_config(_check_reading)
def samples_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Show samples of the config's data."""
    from orchestrator.cli.commands.data import data_command

    return data_command(prepared(config, places=()), options, console)


@_with_config(_check_trial)
def trial_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Compare the config's settings, and those of each `--candidate`, with exact training."""
    from orchestrator.planning.trial.runner import run_trial

    chosen, folder, others = _trial_arguments(config, options)
    run_trial(prepared(config, places=()), chosen, folder, console, others)
    return 0


def _trial_arguments(config: RunConfig, options: argparse.Namespace) -> tuple[TrialOptions, Path, list[Candidate]]:
    """Return a trial's options, its folder and its further candidates. Raises ValueError."""
    from orchestrator.planning.trial.candidates import Candidate, candidate_settings
    from orchestrator.planning.trial.runner import TrialOptions

    chosen = TrialOptions(options.minutes, options.width, options.stages, options.replicas, options.frozen)
    out = options.out or f"{config.telemetry.output}/{config.run_id or 'run'}-trial"
    if local_path(out) is None:
        raise ConfigError(f"--out must be a folder of this machine, and {out} is a URL.")
    folder = absolute_path(out, "--out")
    check_outside_job("--out", out)
    others = [
        Candidate(with_parts(load(options.config, [*options.set, *settings])), settings)
        for settings in map(candidate_settings, getattr(options, "candidate", ()))
    ]
    return chosen, folder, others


@_with_config(lambda config, _: with_parts(config))
def plan_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Show the predicted speed and the best layout."""
    from orchestrator.planning.planner import show_plan
    from orchestrator.planning.trial.prices import with_trial

    return show_plan(
        with_trial(for_planning(config), getattr(options, "trial", "")),
        options.participants,
        options.tokens,
        as_json=options.json,
        console=console,
        arguments=options.set,
        given=given_keys(options.config, options.set),
        fastest=getattr(options, "fastest", False),
    )


@_with_config(_check_invitation)
def invite_command(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    """Write the invitation of a run across several sites."""
    check_outside_job("--out", options.out)
    config = prepared(config, places=())
    runs.check_command("invite", config)
    return _invite(config, absolute_path(options.out, "--out"), options.address, console, options.site)


def doctor_command(options: argparse.Namespace, console: Console) -> int:
    """Examine this machine for a ticket, if the first argument is one, and otherwise for a config."""
    if not (options.set and is_ticket(options.set[0])):
        return _examine_machine(options, console)
    if options.device:
        raise ConfigError("`tessera doctor --device` checks only this machine: leave the ticket out.")
    return examine_ticket(options.set[0], options.set[1:], options.reach, as_json=options.json, console=console)


@_with_config(_check_reading)
def _examine_machine(config: RunConfig, options: argparse.Namespace, console: Console) -> int:
    if options.device:
        from orchestrator.run.doctor.device_proof import show_proof

        return show_proof(config.local, as_json=options.json, console=console)
    from orchestrator.club.reachability import check_clubs
    from orchestrator.run.doctor.checkup import show_findings

    of_clubs = () if options.reach or config.mesh.invitation_dir else check_clubs(config)
    config = prepared(config, places=())
    return show_findings(config, options.reach, as_json=options.json, console=console, further=of_clubs)


def check_trace_speed(speed: float) -> None:
    """Raise ConfigError for a wrong `--trace-speed`."""
    if not 0 < speed < math.inf:
        raise ConfigError(f"--trace-speed {speed:g} must be a number above 0.")


def with_trace(config: RunConfig, path: str, speed: float) -> RunConfig:
    """Return the config with the joins and removals of a trace. Raises ValueError if the file is not a trace."""
    from orchestrator.config.scenarios.trace import churn_from_trace, read_trace
    from orchestrator.run.participants.specs import initial_participants
    from orchestrator.run.preparation.resolve import resolve_config

    check_trace_speed(speed)
    events = read_trace(absolute_path(path, "--trace"))
    resolved = resolve_config(config)
    names = [name for name, _, _ in initial_participants(resolved)]
    churn = [*config.churn, *churn_from_trace(events, names, speed)]
    # The start resolves the settings as they were given, to tell the user of those that it replaces.
    return dataclasses.replace(config, run_id=resolved.run_id, churn=churn)


def _invite(config: RunConfig, folder: Path, addresses: list[str], console: Console, sites: Sequence[str] = ()) -> int:
    from actors.run_events.liars import too_few_voters
    from orchestrator.artifacts.trustee.sealed_run import invitation_readers, sealed_for_sites
    from orchestrator.run.participants.invitations import write_invitation
    from orchestrator.run.participants.site_shares import invitation_notes
    from orchestrator.run.preparation.resolve import resolve_config

    config = sealed_for_sites(resolve_config(config, console), folder)
    members = write_invitation(config, folder, addresses, sites)
    for member in members:
        console.print(f"{member.name}: stage {member.stage}, {member.address}")
    if len(members) <= 3 * config.consensus.liars:
        console.print(f"Warning: {too_few_voters(config.consensus.liars, len(members))}.")
    for note in (*invitation_notes(config, members, sites), *invitation_readers(config)):
        console.print(note)
    return 0
