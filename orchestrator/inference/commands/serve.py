"""`tessera serve`: brings a model up across participants, which answer requests until the run is stopped."""

from __future__ import annotations

import argparse
import dataclasses

from rich.console import Console

from orchestrator.config.sources import from_arguments
from orchestrator.inference.serving.served_config import served_config
from orchestrator.run.preparation.unused_settings import unused_in_serving
from tessera import runs
from tessera.dry_run import check_run, print_settings
from tessera.own_parts import prepared


def serve_command(options: argparse.Namespace, command_line: str, console: Console) -> int:
    """Serve, and return the exit code. Raises ValueError."""
    source = options.source
    settings = options.set
    if "=" in source.partition("/")[0]:  # the source may be left out
        source, settings = "", [source, *settings]
    config = served_config(source, options.config, settings, commit=options.commit, base=options.base)
    if options.verbose:
        config = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, verbose=True))
    if options.dry_run:
        check_run("serve", config)
        return print_settings(config)
    if config.site.starts_all:  # invited sites repeat the arguments of their invitation
        for note in unused_in_serving(from_arguments(settings)):
            console.print(note.line)
    return runs.run_command("serve", prepared(config), command_line, console)
