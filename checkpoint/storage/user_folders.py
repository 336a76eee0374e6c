"""Folders of this user, and names that become part of a path.

Names of runs and participants become names of folders, so `checked_name` keeps them from leading elsewhere.
`user_folder` finds Tessera's own folders, such as the state directory, by the XDG convention.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path

from checkpoint.format.names import NAME_CHARACTERS
from checkpoint.storage.written_paths import UnusableFolderError, meant_path

MAX_NAME = 64
"""The maximum length of a name, in characters. Certificates allow no longer name."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*")
_PERSON = re.compile(rf"[^\W_][{NAME_CHARACTERS}.-]*")


def checked_name(name: str, what: str, *, is_person: bool = False) -> str:
    """Return `name`, which becomes one part of a path and cannot lead out of its folder.

    Args:
        name: the name of a run or participant.
        what: how the user knows it, for the message.
        is_person: whether it may have letters of any script, as the name of a participant may.

    Raises UnusableFolderError.
    """
    if len(name) > MAX_NAME or not (_PERSON if is_person else _NAME).fullmatch(name):
        raise UnusableFolderError(
            f"{what} {name[:80]!r} cannot name a folder. Use up to {MAX_NAME} letters, digits, dots, hyphens and "
            "underscores, and begin with a letter or digit."
        )
    return name


def absolute_path(text: str, what: str) -> Path:
    """Return a path that a user has written, absolute and with `~` and variables replaced.

    Args:
        text: the path.
        what: the setting, for the message.

    Raises UnusableFolderError.
    """
    text = meant_path(text, what)
    try:
        return Path(text).expanduser().resolve()
    except (OSError, RuntimeError, ValueError) as error:  # no home, a deleted working directory, a null character
        raise UnusableFolderError(f"{what}={text!r} cannot be used: {error}") from None


def user_folder(variable: str, default: str) -> Path:
    """Return Tessera's folder in the one that an XDG variable names.

    It is closed to other accounts, because it contains private text.

    Args:
        variable: such as XDG_STATE_HOME. As its specification demands, a relative path in it is ignored.
        default: path in the user's home if the variable names none.

    Raises UnusableFolderError if the user has no home.
    """
    named = Path(os.environ.get(variable, ""))
    if named.is_absolute():
        return _closed(named / "tessera")
    home = Path(os.path.expanduser("~"))  # unlike Path.home(), this does not raise for an unknown user
    if not home.is_absolute() or os.environ.get("HOME") == "":
        raise UnusableFolderError(f"This user has no home folder. Set HOME or {variable} to an absolute path.")
    return _closed(home / default / "tessera")


def _closed(folder: Path) -> Path:
    """Create a folder if necessary, restrict it to this user, and return it."""
    with contextlib.suppress(OSError):  # the first write into the folder reports the problem
        folder.mkdir(0o700, parents=True, exist_ok=True)
        if folder.stat().st_mode & 0o077:
            folder.chmod(0o700)
    return folder
