"""`tessera host`: starts this machine's part of a training, and gathers the others by ticket."""

from __future__ import annotations

import argparse
import dataclasses
import os
import sys

from rich.console import Console

from actors.limits.allowance import Allowance
from orchestrator.cli.joining.background import STARTED_AGAIN, Waiting, comes_back, service_unit, start_again
from orchestrator.config.loading import as_settings, as_yaml, given_keys, load
from orchestrator.doctor.device_proof import check_own_devices
from orchestrator.hosting.host import HostCommand, HostOptions, loaded_for_host, replace_command, training_of
from orchestrator.hosting.life_events import RunEnded
from orchestrator.output.standard_streams import finish_output
from orchestrator.run.interrupts import INTERRUPTED, end_with_terminal, sigterm_raises
from orchestrator.run.local.join_lock import only_join
from orchestrator.run.local.sleep import WorkClock
from tessera import runs
from tessera.own_parts import prepared


def host_command(options: argparse.Namespace, command_line: str, console: Console) -> int:
    """Train and then serve, until this machine goes away; return the exit code. Raises ValueError, OSError."""
    config = loaded_for_host(lambda defaults: load(options.config, options.set, defaults=defaults))
    if options.verbose:
        config = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, verbose=True))
    runs.check_command("host", config)
    names = {one.name for one in dataclasses.fields(HostOptions)}
    asked = HostOptions(**{name: value for name, value in vars(options).items() if name in names})
    training = training_of(config, asked)
    if options.dry_run or options.service:
        sys.stdout.write(service_unit(config.run_id) if options.service else as_yaml(config, values_of=as_settings))
        return 0
    config = prepared(config)
    folder = training.folder
    clock = WorkClock()
    by_user = STARTED_AGAIN not in os.environ
    given = given_keys(options.config, options.set)
    end_with_terminal()
    if by_user and asked.changes_version:
        replace_command(config, training, asked, given, console)
    with sigterm_raises(), only_join(folder, by_user=by_user) as note:
        if by_user:
            check_own_devices(config, console)
        Waiting(folder, note, console).until_allowed(Allowance(config.limits, folder))
        command = HostCommand(config, training, asked, console, note, given, is_restarted=not by_user)
        with command.site() as started:
            watcher = runs.command_watcher(started, console)
            with command.watching(watcher.stop):
                code = runs.run("host", started, command_line, console, watcher)
        restarts = command.ended(RunEnded(runs.OUTCOMES[code], INTERRUPTED.is_set(), watcher.damaged))
    goes_on = restarts and not (code == 0 and config.model.block)  # such a model cannot be served
    if goes_on or comes_back(folder, runs.OUTCOMES[code], clock.awake_s, has_slept=clock.has_slept):
        finish_output(console)
        start_again()
    return code
