"""Serves an aiohttp application beside a command that has no event loop of its own."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import threading
from collections.abc import AsyncIterator, Iterator

from aiohttp import web

_SILENT = logging.Logger("tessera.page.http", logging.CRITICAL)
"""Discards aiohttp's messages about malformed requests. They would quote headers, which may contain a key."""
_IDLE_S = 75.0
"""A connection without a request is closed after this time."""
_LAST_ANSWERS_S = 0.5
"""The time that requests under way get when a server closes."""


@contextlib.contextmanager
def loop_in_thread(name: str) -> Iterator[asyncio.AbstractEventLoop]:
    """Run a new event loop in a thread of this name until the context ends."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, name=name, daemon=True)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@contextlib.asynccontextmanager
async def serving(app: web.Application, listener: socket.socket) -> AsyncIterator[None]:
    """Answer the connections to a bound socket until the context ends. A client that hangs up cancels its handler."""
    runner = web.AppRunner(
        app,
        handler_cancellation=True,
        access_log=None,
        logger=_SILENT,
        keepalive_timeout=_IDLE_S,
        shutdown_timeout=_LAST_ANSWERS_S,
    )
    async with contextlib.AsyncExitStack() as stack:
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        site = web.SockSite(runner, listener)
        await site.start()
        # On exit: stop accepting, sleep, clean up. The sleep lets a connection that was just accepted reach the runner,
        # which takes a few turns of the loop. It would stay open otherwise.
        stack.push_async_callback(asyncio.sleep, 0.01)
        stack.push_async_callback(site.stop)
        yield
