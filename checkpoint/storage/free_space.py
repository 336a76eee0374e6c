"""How much room a disk has, also where Linux is told more than there is."""

from __future__ import annotations

import contextlib
import platform
import shutil
from pathlib import Path

WINDOWS_DRIVE = Path("/mnt/c")
"""The Windows drive that holds the virtual disk of WSL2 by default."""


def free_bytes(folder: Path | str) -> int:
    """Return the free bytes of the disk that has a folder. Raises OSError.

    WSL2 reports what is left of a virtual disk of 1 TB, whatever the drive under it has. Writing beyond that gives I/O
    errors, and can leave WSL unable to start.
    """
    free = shutil.disk_usage(folder).free
    if "microsoft" in platform.release().lower() and not Path(folder).resolve().is_relative_to(WINDOWS_DRIVE.parent):
        with contextlib.suppress(OSError):  # the drives of Windows need not be mounted
            return min(free, shutil.disk_usage(WINDOWS_DRIVE).free)
    return free
