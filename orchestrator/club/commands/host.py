"""`tessera host`: starts this machine's part of a training run, and gathers the others by ticket."""

from __future__ import annotations

import argparse
import dataclasses
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from rich.console import Console

from orchestrator.club import runner
from orchestrator.club.founding.taking_over import take_over_cuts
from orchestrator.club.host import HostOptions, training_of
from orchestrator.club.host_config import host_config, other_clubs, remembered_for, settings_in, taken_over_id
from orchestrator.club.operate.host_arguments import found_command, founds, labs_defaults, with_founding_options
from orchestrator.club.succession import inherited_club, take_over
from orchestrator.club.system import CommandSystem
from orchestrator.club.this_machine import ThisMachine
from orchestrator.config.loading import as_settings, as_yaml
from orchestrator.config.run_config import ConfigError
from orchestrator.run.doctor.checkup import warn_of_unused_proxies
from orchestrator.run.joining.background import service_unit
from tessera import runs
from tessera.dry_run import check_run
from tessera.own_parts import prepared


def host_command(
    options: argparse.Namespace, command_line: str, console: Console, system: CommandSystem | None = None
) -> int:
    """Train and then serve, until this machine goes away; return the exit code. Raises ValueError, OSError."""
    system = system or ThisMachine(command_line)
    options = with_founding_options(options)
    names = {one.name for one in dataclasses.fields(HostOptions)}
    asked = HostOptions(**{name: value for name, value in vars(options).items() if name in names})
    takes_over = getattr(options, "take_over", False) and not system.is_restarted
    if getattr(options, "take_over", False):  # also when the command has started itself again
        settings = [*taken_over_id(options.config, options.set), *options.set]
        options = argparse.Namespace(**{**vars(options), "set": settings})
    continues = asked.continues or bool(asked.start) or founds(options)
    remembered = None if takes_over else remembered_for(options.config, options.set, asked.name, continues=continues)
    asked = dataclasses.replace(asked, from_files=settings_in(options.config))
    if remembered is not None and not asked.expect:
        asked = dataclasses.replace(asked, expect=remembered.expected)
    config, given = host_config(options.config, options.set, asked.name, takes_over=takes_over, remembered=remembered)
    if founds(options) and (further := labs_defaults(given)):
        config, given = host_config(options.config, [*further, *options.set], asked.name, remembered=remembered)
    warn_of_unused_proxies(config.mesh.proxy)
    if options.verbose:
        config = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, verbose=True))
    if getattr(options, "lan", False):
        config = dataclasses.replace(config, serve=dataclasses.replace(config.serve, lan=True))
    runs.check_command("host", config)
    checks = getattr(options, "check", False)
    if takes_over and not (options.dry_run or options.service or checks):
        say = console.print
        if (club := inherited_club(config.run_id, asked.name, takes_over=True)) is not None:
            asked = dataclasses.replace(asked, name=club.folder.name)
            if club.state().has_cuts:
                return take_over_cuts(club, prepared(config), asked, given, say, system)
        take_over(prepared(config), asked.port, asked.address, asked.relay, say, system=system, name=asked.name)
    training = training_of(config, asked)
    if options.dry_run:
        check_run("host", config)
    if options.dry_run or options.service:
        sys.stdout.write(service_unit(config.run_id) if options.service else as_yaml(config, values_of=as_settings))
        return 0
    for line in () if system.is_restarted else other_clubs(config.run_id):
        console.print(line)
    given |= {"serve.lan"} if config.serve.lan else set()
    if founds(options):
        return found_command(options, prepared(config), training, asked, given, console, system)
    if checks:
        return runner.check_host(prepared(config), training, asked, given, console, system)
    return runner.host(prepared(config), training, asked, given, console, system)


def refuse_guests_flags(options: argparse.Namespace, folder: Path) -> None:
    """Raise ConfigError for the flags of `tessera join` that `join_without_ticket` cannot follow."""
    flags = {
        "name": "--name",
        "account": "--account",
        "allow_block": "--allow-part",
        "background": "--background",
        "service": "--service",
    }
    if given := [flag for option, flag in flags.items() if getattr(options, option, None)]:
        raise ConfigError(
            f"{folder.name} hosts {folder.parent.name}, or once did, so `tessera join` runs as `tessera host` here. "
            f"Leave out {' and '.join(given)}."
        )


def join_without_ticket(
    folder: Path,
    settings: Sequence[str],
    command_line: str,
    console: Console,
    system: CommandSystem | None = None,
    *,
    continues: bool = False,
) -> int:
    """Do `tessera join` in a folder from `hosting_labs_folder`, whose settings `tessera host` has stored."""
    options = argparse.Namespace(config=None, name=folder.name, verbose=False, dry_run=False, service=False)
    options.set = [f"run_id={json.dumps(folder.parent.name)}", *settings]
    options.continues = continues
    return host_command(options, command_line, console, system)
