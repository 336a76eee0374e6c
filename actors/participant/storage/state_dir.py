"""Names Tessera's folders and files on this machine: the keys of run owners, and the state of participants.

All lie below `state_folder()`. A `joined_folder` belongs to a participant that has joined or hosts a run, and most of
the file names here are those that clubs use inside it. A *door* is an open run's admission server.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING

from checkpoint.storage.user_folders import checked_name, user_folder

if TYPE_CHECKING:
    from actors.interface.site import Site
    from actors.interface.spec import ParticipantSpec

DOORS = "doors.txt"
"""The file beside the owner's key that marks an open run."""
DOOR = "door"
"""The folder of a door, inside that of the owner or of an invited participant."""
OWNER_FILES = ("owner.key", "ca.pem")
KEPT = "kept.checkpoints"
"""The folder of the checkpoints that a member keeps, in a `joined_folder`. No participant's name has a dot."""
TRAINING_DATA = "training.data"
"""The folder with the tokens of a club's versions, in the host's `joined_folder`."""
NOTICE = "notice.json"
"""The file in a `joined_folder` with the host's signed statement of how the run starts."""
CORRECTIONS = "corrections.notices"
"""A folder beside it. For each member that has shown a later notice, it has a file that the command reads."""
CORRECTION = b"correction\n"
"""The mark that begins the request with which a member shows a later notice."""
MAILBOX = "club.mail"
"""The folder with the files of the club's log, in a `joined_folder` without `KEPT`."""
REMOVED = "removed.machines"
"""The file in a `joined_folder` where the command lists whom the log has removed, a name or a peer id on each line."""
DECLARED_BOX = "declared.box"
"""Marks the `joined_folder` of a machine that its lab has declared."""
HEARD = "heard.members"
"""A folder in a `joined_folder`. Until its run has begun, a participant leaves a file for each member who calls."""
LOCK = "lock"
"""The file in a participant's folder that its process keeps locked."""


def mail_folder(folder: Path) -> Path:
    """Return the store in which a member of a club has the files of its log."""
    return folder / (KEPT if (folder / KEPT).is_dir() else MAILBOX)


def removed_machines(folder: Path) -> list[str]:
    """Return the names and peer ids in a member's file `REMOVED`."""
    with contextlib.suppress(OSError, ValueError):
        return (folder / REMOVED).read_text(encoding="utf-8").split()
    return []


def state_folder() -> Path:
    """Return the folder for all state of this user. Raises UnusableFolderError, a ValueError, without a home."""
    return user_folder("XDG_STATE_HOME", ".local/state")


def owner_folder(run_id: str) -> Path:
    """Return the folder with the owner's key of a run that was started on this machine. Raises ValueError."""
    return state_folder() / "owners" / checked_name(run_id, "The run id")


def owner_folder_at(site: Site, run_id: str) -> Path:
    """Return the folder in which a site has the owner's key, if it has that key. Raises ValueError."""
    return owner_folder(run_id) if site.starts_all else site.folder / "owner"


def delete_owner(run_id: str) -> None:
    """Delete the owner's key of a run, and its folder if nothing else is in it. That of an open run stays."""
    folder = owner_folder(run_id)
    if (folder / DOORS).exists():  # its public line names this key
        return
    for name in OWNER_FILES:
        with contextlib.suppress(FileNotFoundError):
            (folder / name).unlink()
    with contextlib.suppress(OSError):
        folder.rmdir()


def joined_folder(run_id: str, name: str) -> Path:
    """Return the folder of a participant that has joined a run from this machine, or that hosts one."""
    return state_folder() / "joined" / run_id / name


def joined_folders(run_id: str) -> list[Path]:
    """Return the folders of a run's participants that have joined from this machine, or of all runs for an empty id.

    An id such as `club/Ada` also names the participant.
    """
    folders = joined_folder("", "").glob("*/*")
    return sorted(path for path in folders if run_id in ("", path.parent.name, f"{path.parent.name}/{path.name}"))


def has_joined() -> bool:
    """Whether this machine has joined or hosted any run. If not, a command need not load the code of clubs."""
    with contextlib.suppress(ValueError):  # a user without a home folder
        return bool(joined_folders(""))
    return False


def kept_stores(run_id: str) -> list[Path]:
    """Return the folders in which this machine keeps checkpoints of a hosted run, or of all for an empty id."""
    return [folder / KEPT for folder in joined_folders(run_id) if (folder / KEPT).is_dir()]


def participants_folder(run_id: str) -> Path:
    """Return the folder with the folders that are made for a run's participants. Raises ValueError."""
    return state_folder() / "participants" / checked_name(run_id, "The run id")


def folder_of(spec: ParticipantSpec) -> Path:
    """Return the participant's folder: that of its spec, or one that is made for it. Raises ValueError."""
    if spec.folder:
        return Path(spec.folder)
    folder = participants_folder(spec.run_id) / checked_name(spec.name, "The participant's name", is_person=True)
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    return folder
