"""Runs the arithmetic of an average in threads, so that the control thread stays free and all cores can help."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from actors.steps.shared.effects import Offload
from actors.steps.shared.events import OffloadDone
from sharding.limits import usable_cores

MAX_THREADS = 8
"""Each thread sums about 1 GB a second. More threads would only wait for the links."""


class Offloader:
    """Carries out `Offload` effects. Its threads start when they are first needed, and end with it.

    The answers keep the order of the effects, so a replica sends its chunks in the order in which it has begun them.

    Args:
        spawn: runs a task until the participant closes.
        tell: takes the answers, in the event loop.
    """

    def __init__(self, spawn: Callable[[Coroutine[Any, Any, None]], None], tell: Callable[[OffloadDone], None]) -> None:
        self._spawn = spawn
        self._tell = tell
        self._threads: ThreadPoolExecutor | None = None
        self._running: deque[asyncio.Future[OffloadDone]] = deque()
        self._is_answering = False

    def start(self, effect: Offload) -> None:
        """Hand the work to a thread."""
        if self._threads is None:
            self._threads = ThreadPoolExecutor(min(MAX_THREADS, usable_cores()), "average")
        self._running.append(asyncio.get_running_loop().run_in_executor(self._threads, outcome, effect))
        if not self._is_answering:
            self._is_answering = True
            self._spawn(self._answer())

    async def _answer(self) -> None:
        try:
            while self._running:
                self._tell(await self._running.popleft())
        finally:
            self._is_answering = False


def outcome(effect: Offload) -> OffloadDone:
    """Do the work in this thread, and return the answer."""
    try:
        return OffloadDone(effect.number, effect.work())
    except Exception as error:  # the protocol raises it again, as if it had done the work itself
        return OffloadDone(effect.number, error=error)
