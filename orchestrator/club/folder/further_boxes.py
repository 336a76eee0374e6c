"""With one cut, each box of a lab has its own folder and command. With several, the lab's first folder has them all."""

from __future__ import annotations

import shutil
from pathlib import Path

from actors.participant.storage.state_dir import DECLARED_BOX, KEPT, NOTICE
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.log.head import stored_head
from orchestrator.run.local.join_lock import running_join
from orchestrator.trustees.members import FURTHER_MACHINE

AWAITS_CUTS = "awaits.cuts"
"""Marks the folder of a lab that has come to a training when that was cut anew."""
_MERGING = ".merging"
"""Ends the name of a box's folder inside the lab's, until its files have moved."""


def labs_folder(box: Path) -> Path:
    """Return the folder of the first box of a box's lab."""
    return box.with_name(FURTHER_MACHINE.sub("", box.name))


def has_one_command(box: Path) -> bool:
    """Whether a folder is that of a declared box, or of a host, whose lab has cuts. Raises ValueError, OSError."""
    folder = labs_folder(box)
    if box != folder and box.exists() and not (box / DECLARED_BOX).exists():
        return False
    club = ClubFolder.at(folder)
    if club is None:
        return False
    head = stored_head(folder)
    plan = head.state.labs if head is not None else club.notice.labs
    return plan is not None and (bool(plan.cuts) or (folder / AWAITS_CUTS).exists())


def merge_boxes(folder: Path) -> list[str]:
    """Move the keys, votes, snapshots and checkpoints of a lab's further boxes into its folder. Raises OSError.

    Return the names of the boxes that stay, since their commands run. A later call completes an interrupted one.
    """
    running = []
    for box in sorted(folder.parent.iterdir()):
        if box == folder or labs_folder(box) != folder or not (box / DECLARED_BOX).exists():
            continue
        if running_join(box) is None:
            box.rename(folder / f"{box.name}{_MERGING}")
        else:
            running.append(box.name)
    for box in sorted(folder.glob(f"*{_MERGING}")):
        name = box.name.removesuffix(_MERGING)
        _merge_checkpoints(box / KEPT, folder / KEPT)
        # A box that has never had a run has only a copy of the keys.
        if (box / name).exists() and ((box / NOTICE).exists() or not (folder / name).exists()):
            shutil.rmtree(folder / name, ignore_errors=True)
            (box / name).rename(folder / name)
        shutil.rmtree(box)
    return running


def _merge_checkpoints(source: Path, target: Path) -> None:
    """Both may be links to `limits.state_dir`. A file that was cut off is found damaged, and fetched again."""
    for path in sorted(filter(Path.is_file, source.resolve().rglob("*"))):
        place = target / path.relative_to(source.resolve())
        if place.exists():
            path.unlink()
        else:
            place.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(path, place)


def keep_keys(box: Path) -> None:
    """Give a box that is declared again the keys that the lab's folder has for it, if any. Raises OSError."""
    merged = labs_folder(box) / box.name
    if box == labs_folder(box) or not merged.exists() or (box / box.name).exists():
        return
    box.mkdir(mode=0o700, exist_ok=True)
    (box / box.name).mkdir(mode=0o700)
    for path in (*merged.glob("*.key"), *merged.glob("*.pem"), *merged.glob("succession.json")):
        shutil.copy(path, box / box.name)
