"""Lets a healthy shard's process give up its stage, and checks that nothing of the stage is left.

Most of a stage ends with the last reference to it: pools of threads, shared memory and files. So the check is that
these objects are collected. If it fails, new processes take over.
"""

from __future__ import annotations

import gc
import threading
import time
import weakref
from collections.abc import Iterable

RELEASE_S = 10.0
"""The time for the work under way to end, and for the memory to be freed. With more, a shard that hangs delays the next
stage for longer; with less, more healthy ones are replaced."""
CLEAR_S = RELEASE_S - 2.0
"""The shard gives up earlier, so that the log has its reason."""
POLL_S = 0.1
THREADS = ("calls", "link-accept", "link-serve", "link-read", "link-watch", "link-abort", "checkpoint", "load-compiler")
"""The beginnings of the names of the threads that have to end first. Not `link-wait`: if a peer has died in the middle
of a transfer, Gloo never wakes that one."""


class Remains:
    """What has to be gone before a process builds another stage. It keeps none of that alive.

    Args:
        objects: the engine, its parameters, and whatever else holds memory.
        device: of the engine.
        parameters: the number that the stage has.
    """

    def __init__(self, objects: Iterable[object], device: str, parameters: int) -> None:
        self._objects = [weakref.ref(held) for held in objects]
        self._device = device
        self._parameters = parameters

    def clear(self, seconds: float = CLEAR_S) -> str:
        """Wait until all is gone, and free the device. Return what is left; empty if nothing is."""
        from sharding.engine.release import MAX_LEFT_BYTES, forget_compiled_code, free_device

        deadline = time.monotonic() + seconds
        for thread in threading.enumerate():
            if thread.name.startswith(THREADS) and thread.is_alive():
                thread.join(max(0.0, deadline - time.monotonic()))
                if thread.is_alive():
                    return f"its thread {thread.name} has not ended"
        forget_compiled_code()
        gc.unfreeze()  # the build has frozen the engine, too
        gc.collect()
        while left := self._left():
            if time.monotonic() >= deadline:
                return f"a {left} is still in use"
            time.sleep(POLL_S)
            gc.collect()
        held = free_device(self._device, self._parameters)
        return f"{held >> 20} MiB of its GPU are still in use" if held > MAX_LEFT_BYTES else ""

    def _left(self) -> str:
        return next((type(held).__name__ for reference in self._objects if (held := reference()) is not None), "")
