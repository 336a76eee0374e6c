"""Returns free heap memory to the system."""

from __future__ import annotations

import contextlib
import ctypes

MIN_PARAMETERS = 1 << 23
"""Smaller stages keep their heap: they would save little, and getting it back takes time in each step."""


def trim_heap(parameters: int) -> None:
    """Call between the passes and the update of a stage with this many parameters.

    glibc keeps the memory of freed activations, but maps new memory for the large tensors of an update. Without this, a
    shard needs both at once.
    """
    if parameters >= MIN_PARAMETERS:
        with contextlib.suppress(AttributeError):  # another C library
            ctypes.CDLL(None).malloc_trim(0)
