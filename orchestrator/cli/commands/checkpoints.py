"""`tessera checkpoints` lists the checkpoints in a store."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group


def declare(commands: Commands) -> None:
    """Declare the command."""
    checkpoints = commands.add(
        "checkpoints",
        _checkpoints,
        "List checkpoints and explain what is wrong with damaged ones.",
        "tessera checkpoints outputs/checkpoints --verify",
        group=Group.CLUSTER,
    )
    checkpoints.add_argument("url", help="folder, file:// or s3:// URL")
    checkpoints.add_argument("--verify", action="store_true", help="read every byte and compare it with its checksum")
    checkpoints.add_argument(
        "--rights", action="store_true", help="instead, try whether this machine's key can save, overwrite and delete"
    )
    checkpoints.add_argument("--json", action="store_true", help="print JSON")


def _checkpoints(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.artifacts.checkpoint_list import show_checkpoints, show_rights

    if options.rights:
        return show_rights(options.url, as_json=options.json, console=console)
    return show_checkpoints(options.url, verify=options.verify, as_json=options.json, console=console)
