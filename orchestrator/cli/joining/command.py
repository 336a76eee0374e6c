"""`tessera host`, `ticket`, `join`, `delegate`, `renew`, `revoke`, `pause` and `resume`."""

from __future__ import annotations

import argparse
import json

from rich.console import Console


def run_joining_command(options: argparse.Namespace, command_line: str, console: Console) -> int:
    """Run one of the commands, and return the exit code. Raises ConfigError."""
    if options.command == "host":
        from orchestrator.cli.joining.host import host_command

        return host_command(options, command_line, console)
    if options.command == "ticket":
        from orchestrator.cli.joining.ticket import print_ticket

        return print_ticket(
            options.run,
            options.address,
            options.owner,
            options.days,
            options.machines,
            options.delegate,
            options.site,
            options.name,
            options.source,
            getattr(options, "renew", False),
        )
    if options.command == "delegate":
        from orchestrator.cli.joining.owner import delegate

        return delegate(options.run, options.name, options.out, options.owner, console, separate=options.separate)
    if options.command == "renew":
        from orchestrator.cli.joining.owner import renew

        return renew(options.run, options.address, options.owner, console)
    if options.command == "revoke":
        from orchestrator.cli.joining.owner import revoke

        return revoke(options.run, options.names, options.address, options.owner, console)
    if options.command in ("pause", "resume"):
        from orchestrator.joining.background import pause

        return pause(options.run, console, resume=options.command == "resume")
    from orchestrator.cli.joining.join import How, is_renewed, join_run
    from orchestrator.run.participants.tickets import Ticket

    limits = {"up_mbps": options.up, "gb_per_day": options.gb_per_day, "hours": options.hours}
    limits["compute_share"] = options.gpu_share
    given = [f"limits.{name}={value}" for name, value in limits.items() if value is not None]
    given += [f"mesh.contacts={json.dumps([options.address])}"] if options.address else []
    flags = {"lan": "serve.lan=true", "verbose": "telemetry.verbose=true"}
    given += [setting for flag, setting in flags.items() if getattr(options, flag, False)]
    how = How.SERVICE if options.service else How.BACKGROUND if options.background else How.HERE
    public = command_line.replace(options.ticket, "TICKET")  # users share their reports
    if (ticket := Ticket.decode(options.ticket, is_renewed)).is_hosted:
        from orchestrator.cli.joining.hosted_join import join_hosted

        return join_hosted(ticket, [*given, *options.set], how, public, console, options.allow_block)
    return join_run(options.ticket, [*given, *options.set], how, public, console, options.allow_block)
