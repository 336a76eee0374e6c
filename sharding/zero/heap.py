"""Decides when free heap memory returns to the system.

glibc's allocator either keeps freed memory, which wastes it, or returns it, which costs page faults when it is needed
again. These functions tune that for a whole process, and do nothing with another C library.
"""

from __future__ import annotations

import contextlib
import ctypes

MIN_PARAMETERS = 1 << 23
"""Smaller stages keep their heap: they would save little."""

# Parameters of glibc's `mallopt`.
M_TRIM_THRESHOLD = -1
M_TOP_PAD = -2
M_MMAP_THRESHOLD = -3

THREAD_HEAP_BYTES = 64 << 20
"""glibc returns the heap of a thread in pieces of this size, unless its padding is as large."""


def keep_heap(most_free: int = 2**31 - 1) -> None:
    """Keep the memory of freed tensors of up to 32 MiB, so that the next step causes no page faults.

    most_free: bytes at the heap's end that are kept.
    """
    with contextlib.suppress(AttributeError):  # another C library
        libc = ctypes.CDLL(None)
        libc.mallopt(M_MMAP_THRESHOLD, 32 << 20)
        libc.mallopt(M_TRIM_THRESHOLD, most_free)


def keep_small_heap(parameters: int) -> None:
    """Let the shard of a small stage keep freed memory. Page faults would take a twentieth of its time on a CPU."""
    if parameters < MIN_PARAMETERS:
        keep_heap()
        with contextlib.suppress(AttributeError):  # another C library
            ctypes.CDLL(None).mallopt(M_TOP_PAD, THREAD_HEAP_BYTES)


def return_freed_memory() -> None:
    """Give freed tensors back to the system at once. That costs page faults, which only rare passes can afford."""
    with contextlib.suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 18)


def trim_heap(parameters: int) -> None:
    """Return the memory of freed copies, which glibc keeps. Call it once a stage with this many parameters is built."""
    if parameters >= MIN_PARAMETERS:
        with contextlib.suppress(AttributeError):  # another C library
            ctypes.CDLL(None).malloc_trim(0)
