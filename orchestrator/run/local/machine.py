"""Identifies this machine, and tells whether a folder is on a network file system that others may share."""

from __future__ import annotations

import contextlib
import functools
from pathlib import Path

import psutil

NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "lustre", "gpfs", "beegfs", "ceph", "cifs", "smb3", "smbfs", "afs", "panfs", "wekafs"}
    | {"fuse.glusterfs", "fuse.ceph-fuse", "fuse.sshfs", "fuse.juicefs"}
)


def boot_id() -> str:
    """Return what tells this machine from all others until it restarts, whatever its name is; empty on a Mac."""
    with contextlib.suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def is_on_network(path: Path) -> bool:
    """Whether a path is on a file system that other machines may use, too."""
    resolved = path.resolve()
    types = _mounts()
    return next((types[top] in NETWORK_FILE_SYSTEMS for top in (resolved, *resolved.parents) if top in types), False)


@functools.cache
def _mounts() -> dict[Path, str]:
    with contextlib.suppress(OSError):
        return {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    return {}
