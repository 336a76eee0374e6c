"""`limits.state_dir`: the large parts of a club member's folder are links to a disk of her choice.

Keys and votes stay in the state directory, since a scratch disk may be purged. The links outlast the command, so every
later one finds the files without the setting.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from actors.interface.spec import STATES
from actors.participant.storage.state_dir import KEPT, TRAINING_DATA
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.run_config import ConfigError


def place_state(folder: Path, state_dir: str) -> None:
    """Move a member's snapshots, checkpoints and tokens to a disk, or check the one that an earlier command has chosen.

    The caller has locked the folder, and its participant does not run. Raises ValueError with one sentence.
    """
    place = _chosen_place(folder)
    if place is not None:
        _check_mounted(folder, place)
    if state_dir:
        place = absolute_path(state_dir, "limits.state_dir") / folder.parent.name / folder.name
    if place is None:
        return
    parts = [folder / TRAINING_DATA, folder / folder.name / STATES]
    if (folder / KEPT).is_symlink() or (folder / KEPT).exists():  # a club with a bucket must have none
        parts.insert(0, folder / KEPT)
    if any(place.is_relative_to(moved.resolve()) for moved in (folder, *parts)):
        raise ConfigError(f"limits.state_dir={state_dir} is inside a folder that would move there. Name another.")
    try:
        for part in parts:
            _link(part, place / part.name)
    except OSError as error:
        why = error.strerror or error
        raise ConfigError(f"limits.state_dir: {place} cannot be written ({why}). Nothing was lost.") from None


def place_further_state(folder: Path, name: str) -> None:
    """Put the snapshots of a member's further participant on her chosen disk, if she has one. Raises OSError."""
    if (place := _chosen_place(folder)) is not None:
        _link(folder / name / STATES, place / f"{STATES}.{name}")


def make_kept_folder(folder: Path) -> None:
    """Make the folder of a member's checkpoints, on her chosen disk if she has one. Raises OSError, ConfigError."""
    place = _chosen_place(folder)
    if place is not None and not (folder / KEPT).exists():
        _check_mounted(folder, place)
        _link(folder / KEPT, place / KEPT)
    (folder / KEPT).mkdir(mode=0o700, exist_ok=True)


def _check_mounted(folder: Path, place: Path) -> None:
    if not place.parents[1].is_dir():
        raise ConfigError(
            f"The snapshots and checkpoints of {folder.name} are in {place.parents[1]}, which this machine does not "
            "have. Mount that disk, or make an empty folder there to go on without them."
        )


def _chosen_place(folder: Path) -> Path | None:
    states = folder / folder.name / STATES
    if not states.is_symlink():
        return None
    place = states.readlink().parent
    return place if place.parts[-2:] == folder.parts[-2:] else None  # the user may have made a link by hand


def _link(part: Path, target: Path) -> None:
    """Whenever this is interrupted, one whole copy remains, and the next call completes the move."""
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    target.mkdir(mode=0o700, exist_ok=True)
    part.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    source = part.resolve()
    if source == target.resolve():
        return
    copied = source.with_name(f".{source.name}.tmp")
    if source.is_dir():
        shutil.copytree(source, target, dirs_exist_ok=True)
        shutil.rmtree(copied, ignore_errors=True)
        source.rename(copied)
    part.unlink(missing_ok=True)
    part.symlink_to(target)
    shutil.rmtree(copied, ignore_errors=True)
