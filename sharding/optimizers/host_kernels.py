"""Chooses between compiled loops and NumPy's or torch's operations, for tensors in host memory."""

from __future__ import annotations

import logging
from functools import cache
from typing import Any

from torch import Tensor

from sharding.plan.memory import COMPILED_FROM

log = logging.getLogger("tessera.shards")


@cache
def load_host_kernels() -> Any:
    """Return the module `host_loops`, or None. Loading it takes a second and 150 MB, which pays for a large stage."""
    try:
        from sharding.optimizers import host_loops
    except Exception as error:  # Numba, LLVM and a NumPy that is too new for them each raise their own error
        log.warning("Numba cannot compile the update, so NumPy computes it, more slowly: %s", error)
        return None
    return host_loops


def prepare_updates(device: str, values: int) -> None:
    """Load the compiled loops if a rank that updates this many values on this device gains by them."""
    if device == "cpu" and values >= COMPILED_FROM:
        load_host_kernels()


def host_kernels(values: Tensor) -> Any:
    """Return the module `host_loops` if this process has loaded it and the values are on the CPU; else None."""
    return load_host_kernels() if values.is_cpu and load_host_kernels.cache_info().currsize else None
