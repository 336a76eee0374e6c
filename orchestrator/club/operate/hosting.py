"""Does what a `tessera host` asks for: prints, founds, checks, takes over, or runs."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from functools import partial

from rich.console import Console

from orchestrator.club import runner
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.moved_relay import meets_at_relay, move_relay, repeats_line
from orchestrator.club.founding.taking_over import take_over_cuts
from orchestrator.club.host import HostOptions, training_of
from orchestrator.club.host_config import other_clubs
from orchestrator.club.log.head import stored_head
from orchestrator.club.operate.host_arguments import Action, HostArguments, HostConfig, found, resolve_host_config
from orchestrator.club.succession import inherited_club, is_succeeded, take_over
from orchestrator.club.system import CommandSystem
from orchestrator.config.loading import as_settings, as_yaml
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.doctor.checkup import warn_of_unused_proxies
from orchestrator.tickets.joining.background import service_unit
from tessera import runs
from tessera.dry_run import check_run
from tessera.own_parts import prepared


def host_command(arguments: HostArguments, console: Console, system: CommandSystem) -> int:
    """Train and then serve, until this machine goes away; return the exit code. Raises ValueError, OSError."""
    host = resolve_host_config(arguments, is_restarted=system.is_restarted)
    warn_of_unused_proxies(host.config.mesh.proxy)
    runs.check_command("host", host.config)
    match arguments.action(is_restarted=system.is_restarted):
        case Action.PRINT:
            return _print(host, arguments)
        case Action.FOUND:
            return _start(partial(found, arguments), _with_moved_relay(host, system), console, system)
        case Action.CHECK:
            return _start(runner.check_host, host, console, system)
        case Action.TAKE_OVER:
            return _take_over(host, console, system)
        case Action.RUN:
            return _start(runner.host, _with_moved_relay(host, system), console, system)


def _print(host: HostConfig, arguments: HostArguments) -> int:
    config = host.config
    training_of(config, host.asked)  # it refuses what a start would
    if arguments.dry_run:
        check_run("host", config)
    sys.stdout.write(service_unit(config.run_id) if arguments.service else as_yaml(config, values_of=as_settings))
    return 0


def _with_moved_relay(host: HostConfig, system: CommandSystem) -> HostConfig:
    """Remember a relay that a lab names. With cuts, its job meets the others there before any run has a config."""
    asked = host.asked
    training = training_of(host.config, asked)
    head = stored_head(training.folder)
    if asked.address and head and head.state.has_cuts and meets_at_relay(ClubFolder.at(training.folder)):
        raise ConfigError(f"Labs with several cuts meet at a relay. If that has moved, give --relay {asked.address}.")
    is_in_config = host.config.mesh.relay and training.is_relayed and not is_succeeded(training)
    if not (asked.relay or is_in_config):
        return host
    relay = move_relay(training.folder, training.address, is_repeated=repeats_line(system))
    return dataclasses.replace(host, asked=dataclasses.replace(asked, relay=relay))


def _start(
    work: Callable[[RunConfig, Training, HostOptions, frozenset[str], Console, CommandSystem], int],
    host: HostConfig,
    console: Console,
    system: CommandSystem,
) -> int:
    """Find the club, and load the config's data sources and custom parts for the work."""
    training = training_of(host.config, host.asked)
    if not system.is_restarted:
        for line in other_clubs(host.config.run_id):
            console.print(line)
    given = host.given | {"serve.lan"} if host.config.serve.lan else host.given
    return work(prepared(host.config), training, host.asked, given, console, system)


def _take_over(host: HostConfig, console: Console, system: CommandSystem) -> int:
    asked = host.asked
    club = inherited_club(host.config.run_id, asked.name, takes_over=True)
    if club is not None:
        asked = dataclasses.replace(asked, name=club.folder.name)
        if club.state().has_cuts:
            return take_over_cuts(club, prepared(host.config), asked, host.given, console.print, system)
    config = prepared(host.config)
    take_over(config, asked.port, asked.address, asked.relay, console.print, system=system, name=asked.name)
    return _start(runner.host, dataclasses.replace(host, asked=asked), console, system)
