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
from orchestrator.hosting.host import HostOptions, hosted_site, training_of
from orchestrator.hosting.settings import DEFAULTS
from orchestrator.output.standard_streams import finish_output
from orchestrator.run.interrupts import INTERRUPTED, end_with_terminal, sigterm_raises
from orchestrator.run.local.join_lock import only_join
from orchestrator.run.local.sleep import WorkClock
from tessera import runs
from tessera.own_parts import prepared


def host_command(options: argparse.Namespace, command_line: str, console: Console) -> int:
    """Train and then serve, until this machine goes away; return the exit code. Raises ValueError, OSError."""
    config = load(options.config, options.set, defaults=DEFAULTS)
    if options.verbose:
        config = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, verbose=True))
    runs.check_command("host", config)
    training = training_of(
        config, HostOptions(options.name, options.expect, options.port, options.address, options.relay)
    )
    if options.dry_run or options.service:
        sys.stdout.write(service_unit(config.run_id) if options.service else as_yaml(config, values_of=as_settings))
        return 0
    config, folder, clock = prepared(config), training.folder, WorkClock()
    given = given_keys(options.config, options.set)
    end_with_terminal()
    with sigterm_raises(), only_join(folder, by_user=STARTED_AGAIN not in os.environ) as note:
        if STARTED_AGAIN not in os.environ:
            check_own_devices(config, console)
        Waiting(folder, note, console).until_allowed(Allowance(config.limits, folder))
        with hosted_site(config, training, options.expect, console, note, given) as started:
            code = runs.run("host", started, command_line, console)
    serves_next = code == 0 and not INTERRUPTED.is_set() and not config.model.block
    if serves_next or comes_back(folder, runs.OUTCOMES[code], clock.awake_s, has_slept=clock.has_slept):
        finish_output(console)
        start_again()
    return code
