"""Carries out the API's calls about clubs, in their child process. Each imports only what it needs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import Console

from orchestrator.config.run_config import RunConfig
from tessera import runs
from tessera.watcher import Watcher


def host(
    options: Mapping[str, Any],
    path: str | None,
    layers: Sequence[Mapping[str, Any]],
    arguments: list[str],
    warn: Callable[[str], object],
) -> tuple[RunConfig, Callable[[RunConfig, str, Console, Watcher], int]]:
    """Return the host's config, and a function that takes part in one run of the club once that config is prepared.

    The function returns the exit code. It raises StartAgainError if the club is in another run.
    """
    from orchestrator.club import runner
    from orchestrator.club.host import HostOptions, training_of
    from orchestrator.club.host_config import host_config
    from orchestrator.club.this_machine import CalledMachine

    loaded, given = host_config(path, arguments, options["name"], layers=layers, warn=warn)

    def run(config: RunConfig, command_line: str, console: Console, watcher: Watcher) -> int:
        runs.check_command("host", config)
        asked = HostOptions(**options)
        machine = CalledMachine(command_line, watcher)
        return runner.host(config, training_of(config, asked), asked, given, console, machine)

    return loaded, run


def versions(run_id: str) -> list[dict[str, Any]]:
    """Return a club's versions as plain values."""
    from orchestrator.club.folder.club_folder import versions_json

    return versions_json(run_id)


def backup(file: Path) -> list[Path]:
    """Write this machine's clubs into a file, and return their folders."""
    from orchestrator.club.backup import write_backup

    return write_backup(file)


def restore(file: Path) -> object:
    """Bring back the clubs in a backup, and return them."""
    from orchestrator.club.backup import restore_backup

    return restore_backup(file).clubs


def model_place(place: str, version: int, commit: int | None) -> str:
    """Return where the checkpoint of a club's version is. Any other place stays as it is. Raises ValueError."""
    from orchestrator.club.folder.club_folder import checkpoint_place
    from orchestrator.club.job_end import check_newest_is_final
    from orchestrator.club.system import System

    if commit is None and not version:
        check_newest_is_final(place, System())
    return checkpoint_place(place, version, commit)
