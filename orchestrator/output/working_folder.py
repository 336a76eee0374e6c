"""Keeps a process in its working folder when that is replaced by another one of the same name.

Each Ray node deletes and unpacks a job's folder when it starts its first worker. If two nodes share Ray's temporary
folder, the job's driver is left in a deleted one, where `os.getcwd` fails, and with it wandb and other libraries.
"""

from __future__ import annotations

import contextlib
import os


class WorkingFolder:
    """Remembers the path of the present working folder."""

    def __init__(self) -> None:
        self._path = _present_path()

    def restore(self) -> None:
        """Enter the folder again if it was deleted and is back. Any thread may call it."""
        if not _present_path():
            with contextlib.suppress(OSError):  # it is not back yet
                os.chdir(self._path)


def _present_path() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""
