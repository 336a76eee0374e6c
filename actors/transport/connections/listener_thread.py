"""A listener for a program that has no event loop, such as a command that waits for members or strangers."""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from typing import Self


class ListenerThread(ABC):
    """Listens in a thread with its own event loop while the block lasts. Entering it raises OSError.

    A subclass bounds its connections with `acceptor.py`. Leaving the block cancels those that are still open.
    """

    def __init__(self, name: str) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name=name, daemon=True)

    @abstractmethod
    async def _listen(self) -> None:
        """Bind the port. Raises OSError."""

    @abstractmethod
    async def _stop_listening(self) -> None:
        """Free the port. This is also called if `_listen` has failed."""

    def __enter__(self) -> Self:
        self._thread.start()
        try:
            asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _close(self) -> None:
        await self._stop_listening()
        unfinished = asyncio.all_tasks() - {asyncio.current_task()}
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)
