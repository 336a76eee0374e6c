"""`tessera join`: turns its flags into settings, and joins a club or another run, as the ticket says."""

from __future__ import annotations

import argparse
import json
from functools import partial

from rich.console import Console

from checkpoint.compat.moved import moved_name
from orchestrator.cli.joining.join import How, is_renewed, join_run
from orchestrator.run.participants.tickets import Ticket


def join_command(options: argparse.Namespace, console: Console) -> int:
    """Take part until the run or the command ends, and return the exit code. Raises ConfigError."""
    limits = {"up_mbps": options.up, "gb_per_day": options.gb_per_day, "hours": options.hours}
    limits["compute_share"] = options.gpu_share
    given = [f"limits.{name}={value}" for name, value in limits.items() if value is not None]
    given += [f"mesh.contacts={json.dumps([options.address])}"] if options.address else []
    flags = {"lan": "serve.lan=true", "verbose": "telemetry.verbose=true"}
    given += [setting for flag, setting in flags.items() if getattr(options, flag, False)]
    how = How.SERVICE if options.service else How.BACKGROUND if options.background else How.HERE
    public = options.command_line.replace(options.ticket, "TICKET")  # users share their reports
    if (ticket := Ticket.decode(options.ticket, is_renewed)).is_hosted:
        from orchestrator.cli.joining.hosted_join import join_hosted

        return join_hosted(ticket, [*given, *options.set], how, public, console, options.allow_block)
    return join_run(options.ticket, [*given, *options.set], how, public, console, options.allow_block)


__getattr__ = partial(moved_name, __name__)
