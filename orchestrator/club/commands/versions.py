"""`tessera versions`, and the flag `--version` by which other commands take one of a club's models."""

from __future__ import annotations

import argparse
from functools import partial

from rich.console import Console

from actors.participant.storage.state_dir import has_joined
from orchestrator.cli.completion import (
    complete_run,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group, Handler, Wrapper
from orchestrator.cli.shared_flags import (
    RUN_HELP,
    above_zero,
)


def declare(commands: Commands) -> None:
    """Declare the command."""
    text = "List the versions of a club's model, with their data, their losses and their scores."
    versions = commands.add(
        "versions", _versions, text, "tessera versions", "tessera versions club --json", group=Group.CLUBS
    )
    complete_with(versions.add_argument("run", nargs="?", default="", help=RUN_HELP), complete_run)
    versions.add_argument("--json", action="store_true", help="print JSON")


def extend(commands: Commands) -> None:
    """Add `--version` to the commands that read a model or its records."""
    for name, wrapper, default in (
        ("export", _export, "the one that answers"),
        ("generate", _use_model, "the one that answers"),
        ("eval", _use_model, "the one that answers"),
        ("chat", _chat, "the one that answers"),
        ("verify", _verify, "the newest"),
        ("shares", _shares, "the newest, with all that have led to it"),
    ):
        if name in commands:  # some are of another extension
            text = f"of a club's model (default: {default})"
            commands[name].add_argument("--version", type=above_zero(int), default=0, metavar="N", help=text)
            commands.wrap(name, partial(_if_club_is_meant, wrapper))


def _if_club_is_meant(wrapper: Wrapper, options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    if options.version or has_joined():
        return wrapper(options, console, otherwise)
    return otherwise(options, console)


def _versions(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.club.operate.version_choice import show_versions

    return show_versions(options.run, as_json=options.json, console=console)


def _choose_checkpoint(options: argparse.Namespace, *, must_be_final: bool = True) -> None:
    """Replace the name of a club in the options by the checkpoints of the chosen version."""
    from orchestrator.club.folder.club_folder import checkpoint_place
    from orchestrator.club.job_end import check_newest_is_final
    from orchestrator.club.system import System

    place = options.checkpoints or ""
    if must_be_final and options.commit is None and not options.version:
        check_newest_is_final(place, System())
    options.checkpoints = checkpoint_place(place, options.version, options.commit) or None


def _export(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    _choose_checkpoint(options, must_be_final=not options.withdraw)
    options.names_version = bool(options.version)
    return otherwise(options, console)


def _use_model(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    from orchestrator.club.operate.version_choice import check_answers

    if options.run is None:
        _choose_checkpoint(options)
    elif options.version:
        check_answers(options.run, options.version)
    return otherwise(options, console)


def _chat(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    """In a chat, the stages also answer with the other versions that they hold."""
    from orchestrator.club.folder.club_folder import club_named

    if options.checkpoints:
        return _use_model(options, console, otherwise)
    if options.version:
        options.choice = club_named(options.run or "").choices().get(options.version)
        if options.choice is None:
            raise ValueError(
                f"The stages do not hold version {options.version} now. The host lets it answer with "
                f"`tessera host --serve {options.version}`."
            )
    return otherwise(options, console)


def _verify(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    from orchestrator.club.operate.version_choice import verified_folder

    options.run = verified_folder(options.run, options.version)
    return otherwise(options, console)


def _shares(options: argparse.Namespace, console: Console, otherwise: Handler) -> int:
    from orchestrator.club.operate.version_choice import share_places

    options.places = share_places(options.runs, options.version)
    options.no_later = options.no_later or bool(options.version)
    return otherwise(options, console)
