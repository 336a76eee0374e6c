"""Files that exist only in memory, which processes share by a descriptor or through /proc.

The C library is called directly, because the Python of conda, and so that of Ray's images, has no `os.memfd_create`.
"""

from __future__ import annotations

import ctypes
import os

_MFD_CLOEXEC = 1
_memfd_create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)


def has_anonymous_files() -> bool:
    """Whether the system has anonymous files, as Linux does."""
    return _memfd_create is not None


def can_open_anonymous_files() -> bool:
    """Whether other processes can also open them by a path."""
    return has_anonymous_files() and os.path.isdir(f"/proc/{os.getpid()}/fd")


def anonymous_file(name: str) -> int:
    """Return the descriptor of a new, empty file. The name only labels it in /proc. Raises OSError."""
    assert _memfd_create is not None
    descriptor: int = _memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
