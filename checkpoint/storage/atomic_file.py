"""Writes files atomically and durably on the local disk.

After a crash, a reader must find the old file or the whole new one. So the data goes to a temporary file, which is
synced and then renamed, and the folder is synced as well.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from checkpoint.storage.file_system import is_unsupported, warn_unsupported


@contextmanager
def atomic_write(path: Path, mode: int = 0o600) -> Iterator[BinaryIO]:
    """Write a temporary file and rename it to `path` at the end. After an error, `path` is unchanged.

    Args:
        path: the file to write or replace. Its folder must exist.
        mode: permissions of the file; the temporary file never has more.
    """
    handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.", suffix=".tmp")
    try:
        with os.fdopen(handle, "wb") as file:
            yield file
            file.flush()
            fsync_handle(file.fileno(), path.parent)
        _set_mode(temporary, mode)
        os.replace(temporary, path)
        fsync_folder(path.parent)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise


@contextmanager
def atomic_large_write(path: Path) -> Iterator[BinaryIO]:
    """Do as `atomic_write`, but give the file a name only when it is whole, so that a killed process leaves nothing.

    Where the file system cannot do that, as with NFS, `delete_unfinished` cleans up.
    """
    handle = _open_without_name(path.parent)
    if handle is None:
        with atomic_write(path) as file:
            yield file
        return
    temporary = f".{path.name}.{secrets.token_hex(4)}.tmp"  # a link cannot replace a file
    with os.fdopen(handle, "wb") as file:
        yield file
        file.flush()
        fsync_handle(handle, path.parent)
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            # Only with a folder's handle does Python let the system follow the link in /proc.
            os.link(f"/proc/self/fd/{handle}", temporary, dst_dir_fd=folder)
            os.replace(path.with_name(temporary), path)
        finally:
            os.close(folder)
            path.with_name(temporary).unlink(missing_ok=True)
    fsync_folder(path.parent)


def _open_without_name(folder: Path) -> int | None:
    if sys.platform != "linux" or not os.path.isdir("/proc/self/fd"):
        return None
    try:
        return os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o600)
    except OSError:  # if the file system is not the cause, the fallback to a named file raises it again
        return None


def delete_unfinished(folder: Path, names: str = "*") -> None:
    """Delete what killed processes have left of their `atomic_write`s. Nobody else may be writing such files.

    names: a pattern for the names that the files were to get.
    """
    for path in folder.glob(f".{names}.*.tmp"):
        with suppress(OSError):
            path.unlink()


def fsync_folder(folder: Path | str) -> None:
    """Make renames and deletions in a folder durable, if its file system can. Raises OSError for any other error."""
    handle = os.open(folder, os.O_RDONLY)
    try:
        fsync_handle(handle, folder)
    finally:
        os.close(handle)


def fsync_handle(handle: int, folder: Path | str) -> None:
    """Make an open file or folder durable, if the file system of `folder` can. Raises OSError for any other error."""
    try:
        if not _full_fsync(handle):
            os.fsync(handle)
    except OSError as error:
        if not is_unsupported(error):
            raise
        warn_unsupported("fsync", str(folder))


def _full_fsync(handle: int) -> bool:
    """On macOS, also flush the disk's own cache, which its fsync does not. Return False where that is not offered.

    Network shares do not offer it.
    """
    command = getattr(fcntl, "F_FULLFSYNC", None)
    if command is None:
        return False
    try:
        fcntl.fcntl(handle, command)
    except OSError as error:
        if is_unsupported(error) or error.errno == errno.ENOTTY:
            return False
        raise
    return True


def _set_mode(path: str, mode: int) -> None:
    """Set the permissions. A file system without them, such as FAT, keeps those of the new file: its user's only."""
    try:
        os.chmod(path, mode)
    except OSError as error:
        if not (isinstance(error, PermissionError) or is_unsupported(error)):
            raise
        warn_unsupported("permissions", os.path.dirname(path))
