"""The commands for what a club keeps: its versions, its members' files and their backups."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.completion import complete_run, complete_with
from orchestrator.cli.declaring import RUN_HELP, Subcommands, above_zero, add_command


def add_commands(commands: Subcommands) -> None:
    """Declare the commands of this module."""
    _add_versions(commands)
    _add_contribute(commands)
    _add_backup_and_restore(commands)


def _add_versions(commands: Subcommands) -> None:
    text = "List the versions of a club's model, with their data, their losses and their scores."
    versions = add_command(commands, "versions", _versions, text, "tessera versions", "tessera versions club --json")
    complete_with(versions.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    versions.add_argument("--json", action="store_true", help="print JSON")


def _versions(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.version_choice import show_versions

    return show_versions(options.run, as_json=options.json, console=console)


def _add_contribute(commands: Subcommands) -> None:
    contribute = add_command(
        commands,
        "contribute",
        _contribute,
        "Offer a file for the next versions of your club's model, or list the offers, on which the host decides.",
        "tessera contribute garden.jsonl",
        "tessera contribute",
        "tessera contribute --accept k3vq-7mxa",
    )
    choice = contribute.add_mutually_exclusive_group()
    choice.add_argument("file", nargs="?", default="", metavar="FILE", help="as data.source, up to 256 MB")
    choice.add_argument("--withdraw", default="", metavar="CODE", help="keep a file of yours out of later versions")
    choice.add_argument("--accept", default="", metavar="CODE", help="for the host: let the next versions learn a file")
    choice.add_argument("--decline", default="", metavar="CODE", help="for the host: let no later version learn it")
    contribute.add_argument(
        "--field", default="text", help="as data.field (default: text); from:NAME for the chat of a messenger"
    )
    contribute.add_argument("--encoding", default="", metavar="NAME", help="as data.encoding, such as cp1252")
    contribute.add_argument("--samples", type=above_zero(int), default=3, metavar="N", help="how many to show")
    contribute.add_argument("--dry-run", action="store_true", help="only check the file")
    contribute.add_argument("--club", default="", metavar="RUN", help="its run id, if this machine is in several")


def _contribute(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.contributing import contribute_command

    return contribute_command(options, console)


def _add_backup_and_restore(commands: Subcommands) -> None:
    for name, handler, text in (
        ("backup", _backup, "Write this machine's clubs, trustee keys and API keys into one file."),
        (
            "restore",
            _restore,
            "Bring back what this machine lacks of a backup, which may come from another machine.",
        ),
    ):
        command = add_command(commands, name, handler, text, f"tessera {name} /media/usb/club.backup")
        command.add_argument("file", metavar="FILE", help="the backup")
        if name == "backup":
            command.add_argument("--keys-only", action="store_true", help="leave out snapshots, checkpoints and tokens")


def _backup(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.backup_report import backup_command

    return backup_command(options.file, console, keys_only=getattr(options, "keys_only", False))


def _restore(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.backup_report import restore_command

    return restore_command(options.file, console)
