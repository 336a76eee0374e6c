"""`tessera backup` and `tessera restore` keep a member's clubs and keys safe from the loss of a disk."""

from __future__ import annotations

import argparse

from rich.console import Console

from orchestrator.cli.declaring import Commands, Group


def declare(commands: Commands) -> None:
    """Declare the commands."""
    backup = commands.add(
        "backup",
        _backup,
        "Write this machine's clubs, trustee keys and API keys into one file.",
        "tessera backup /media/usb/club.backup",
        group=Group.CLUBS,
    )
    backup.add_argument("file", metavar="FILE", help="the backup")
    backup.add_argument("--keys-only", action="store_true", help="leave out snapshots, checkpoints and tokens")

    restore = commands.add(
        "restore",
        _restore,
        "Bring back what this machine lacks of a backup, which may come from another machine.",
        "tessera restore /media/usb/club.backup",
        group=Group.CLUBS,
    )
    restore.add_argument("file", metavar="FILE", help="the backup")


def _backup(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.backup_report import back_up

    return back_up(options.file, console, keys_only=options.keys_only)


def _restore(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.backup_report import restore

    return restore(options.file, console)
