"""Moves entries of torch's caches of compiled code to another machine: graphs, Triton's binaries and their tuning.

Loading them runs code, so they must come from a process that is trusted. torch uses an entry only for the same graph,
versions and type of device. On a CPU, the C++ compiler still runs again.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path

import torch

log = logging.getLogger("tessera.shards")


def used_kernels() -> bytes:
    """Return all entries that this process has compiled or found. No other thread may compile meanwhile."""
    try:
        saved = torch.compiler.save_cache_artifacts()
    except Exception as error:  # compilers raise anything, and only a newcomer's time is lost
        log.warning("The compiled kernels cannot be saved: %s", error)
        return b""
    return b"" if saved is None else saved[0]


def add_kernels(paths: Iterable[str]) -> None:
    """Add files with the results of `used_kernels` to this machine's cache. That imports torch's compiler."""
    for path in paths:
        try:
            torch.compiler.load_cache_artifacts(Path(path).read_bytes())
        except Exception as error:  # as above
            log.warning("The compiled kernels in %s cannot be used: %s", path, error)
