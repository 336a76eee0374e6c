"""Counts processor time over all processes that a command starts."""

from __future__ import annotations

import ctypes
import os
import platform
import struct

_PERF_EVENT_OPEN = {("Linux", "x86_64"): 298, ("Linux", "aarch64"): 241}


class FamilyClock:
    """The processor time of this thread and of all threads and processes that descend from it from now on.

    `getrusage` would miss most of it: Ray's processes are orphaned or killed, and the fork server outlives a test.
    The kernel's task clock, which `perf stat` reads too, has the living and the dead.
    """

    def __init__(self) -> None:
        call = _PERF_EVENT_OPEN.get((platform.system(), platform.machine()))
        if call is None:
            raise OSError("it needs Linux")
        software = task_clock = 1
        inherit = 1 << 1
        unprivileged = 1 << 5 | 1 << 6  # excludes kernel and hypervisor from samples, but not from this clock
        attributes = struct.pack("IIQ24xQ16x", software, 64, task_clock, inherit | unprivileged)
        close_on_exec = 8
        self._descriptor = ctypes.CDLL(None, use_errno=True).syscall(call, attributes, 0, -1, -1, close_on_exec)
        if self._descriptor < 0:
            raise OSError(f"perf_event_open says '{os.strerror(ctypes.get_errno())}'; try it as root")

    def seconds(self) -> float:
        """Return the time so far."""
        return int(struct.unpack("Q", os.read(self._descriptor, 8))[0]) / 1e9

    def close(self) -> None:
        """Stop counting."""
        os.close(self._descriptor)
