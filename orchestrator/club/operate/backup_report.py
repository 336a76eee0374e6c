"""Writes or restores a backup with a progress bar, and tells the user what it has done."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, DownloadColumn, Progress, TextColumn, TimeRemainingColumn

from actors.participant.storage.state_dir import removed_machines
from checkpoint.storage.user_folders import absolute_path
from orchestrator.club import backup
from orchestrator.club.folder.host_record import REVOKED, TICKETS
from orchestrator.club.restored_access import RestoredKeys
from orchestrator.config.job_files import check_outside_job
from orchestrator.environment.output.plain_names import visible
from orchestrator.run.ending.interrupts import end_with_terminal, sigterm_raises
from orchestrator.telemetry.format.text import size


def back_up(file: str, console: Console, *, keys_only: bool = False) -> int:
    """Write the backup, and return the exit code. Raises ValueError, OSError."""
    path = absolute_path(file, "FILE")
    check_outside_job("FILE", file)
    end_with_terminal()
    with sigterm_raises(), _bar("Writing the backup", console) as progress:
        clubs = backup.write_backup(path, progress, keys_only=keys_only)
    places = "".join(f", and all that {one.name} has of {one.parent.name}" for one in clubs)
    if keys_only:
        places = "".join(f", and the place of {one.name} in {one.parent.name}" for one in clubs)
        places += ", but no weights: a restored machine gets those from the others' copies of the last checkpoint"
    console.print(
        f"Wrote {path} ({size(path.stat().st_size)}) with your keys{places}. Keep it like a password, and on another "
        "disk. `tessera restore` brings it back, also on another machine. It has no folder of a base model, and none "
        "of the files that a config names as its data. It also lacks a contributor's account, and the owner's key of a "
        "run that is not a club.",
    )
    return 0


def restore(file: str, console: Console) -> int:
    """Restore a backup, say how to go on, and return the exit code. Raises ValueError, OSError."""
    end_with_terminal()  # or the keys that it has unpacked would stay
    try:
        with sigterm_raises(), _bar("Reading the backup", console) as progress:
            restored = backup.restore_backup(absolute_path(file, "FILE"), progress)
    except backup.PartlyRestoredError as error:
        _tell(error.restored, console)
        raise
    _tell(restored, console)
    return 0


def _tell(restored: backup.Restored, console: Console) -> None:
    say = console.print
    for path in restored.mended:
        say(f"{path} was damaged, and is now as the backup has it.")
    if restored.keys:
        say(f"Restored the trustee key{'s' * (len(restored.keys) > 1)} of {', '.join(restored.keys)}.")
    access = list(_access_lines(restored))
    for line in access:
        say(line)
    for folder, count in restored.added.items():
        has = f"It has got {count:,} files that only the backup had" if count else "The backup adds no file to it"
        say(f"This machine is {folder.name} in {folder.parent.name} already, and keeps what it has. {has}.")
    for folder in restored.clubs:
        command = backup.command_line(folder)
        how = f"This command brings it back:\n{command}" if command else "Repeat your command to bring it back."
        say(f"This machine is {folder.name} in {folder.parent.name} again, and will catch up with the others. {how}")
    if not (restored.keys or restored.added or restored.clubs or restored.mended or access):
        say("This machine has all that is in the backup.")


def _access_lines(restored: backup.Restored) -> Iterator[str]:
    """Yield who gets access again that may have been taken away since the backup, and what was not restored."""
    yield from _api_key_lines(restored.api_keys)
    if restored.grants:
        grants = "1 grant" if restored.grants == 1 else f"{restored.grants:,} grants"
        yield f"Warning: this machine counts the scores of {grants} as the backup has them, without any spent since."
    for folder in restored.old_logs:
        club = folder.parent.name
        yield (
            f"Warning: this machine knows the members and trustees of {club} as of the backup. It learns of later "
            "removals only when it reaches a member who knows them."
        )
        if tickets := _valid_tickets(folder):
            yield (
                f"Warning: it accepts the tickets of {_listed(tickets)}. If you have revoked one since the backup, "
                f"repeat that before you start: `{shlex.join(['tessera', 'revoke', club])} NAME`."
            )


def _api_key_lines(keys: RestoredKeys) -> Iterator[str]:
    if keys.problem:
        yield f"Warning: the backup's API keys were not taken. {keys.problem}"
    if keys.is_replaced:
        kept = f" What was left of it is in {keys.damaged_copy}." if keys.damaged_copy else ""
        yield f"The file of API keys was damaged, and the backup's has taken its place.{kept}"
    if keys.unconfirmed:
        example = shlex.join(["tessera", "keys", "confirm", visible(keys.unconfirmed[0])])
        yield (
            f"These API keys are off, since you may have revoked them after the backup: {_listed(keys.unconfirmed)}. "
            f"To turn one on, run for example `{example}`."
        )
    if keys.revoked:
        yield f"These API keys are revoked in the backup, and now also here: {_listed(keys.revoked)}."
    if keys.left_out:
        yield (
            f"This machine keeps its own API keys, so these of the backup were not taken: {_listed(keys.left_out)}. "
            "`tessera keys new` makes others."
        )


def _valid_tickets(folder: Path) -> list[str]:
    """Return the names of the tickets that a host's folder accepts; none for another member's."""
    invited = {path.name for path in (folder / TICKETS).glob("*")}
    revoked = {path.name for path in (folder / REVOKED).glob("*")}
    return sorted(invited - revoked - set(removed_machines(folder)))


def _listed(names: list[str]) -> str:
    return ", ".join(map(visible, names))


@contextlib.contextmanager
def _bar(text: str, console: Console) -> Iterator[backup.Progress]:
    columns = TextColumn(text), BarColumn(), DownloadColumn(), TimeRemainingColumn()
    with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        task = bar.add_task("", total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)
