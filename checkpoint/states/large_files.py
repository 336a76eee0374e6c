"""Deletes files of gigabytes without a wait.

A file system frees the blocks of a file when it has no name any more and nobody has it open, which can take a second.
So the file is opened before it is unlinked, and a thread closes it. An event loop can then delete state files without
blocking.
"""

from __future__ import annotations

import os
import threading
from pathlib import Path


def close_in_background(file: int) -> None:
    """Close a file descriptor in a thread."""
    threading.Thread(target=os.close, args=(file,), daemon=True).start()


def delete_large_file(path: Path) -> None:
    """Delete a file if it exists. Its name is free at once, its space a little later. Raises OSError."""
    try:
        file = os.open(path, os.O_RDONLY)
    except OSError:  # it does not exist, or cannot be read, but perhaps deleted
        path.unlink(missing_ok=True)
        return
    try:
        path.unlink(missing_ok=True)
    finally:
        close_in_background(file)
