"""Dials whenever a lane has no connection, or its peer is silent: the peer's address or relay may be gone.

Each `PeerLink` has one `Redial`, with a task for each of its two *lanes* (control and bulk). A task waits until its
lane needs a connection, and then dials with exponential back-off. The member with the smaller id dials first, so that
both sides seldom dial at once.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable

from actors.transport.links.lane import LinkLane
from actors.transport.wire.schema import Lane

logger = logging.getLogger("tessera.transport")
OTHER_DIALS_S = 2.0
"""Without a connection for this long, the participant with the larger id dials, too: a router may keep the other one
from reaching it. With less, both dial each time; with more, such a participant takes part later."""

# The pause between two dials doubles between these bounds. Up to half of it is left out at random, so that the
# peers of a participant that restarts do not all dial at the same moment.
_MIN_PAUSE_S = 0.05
_MAX_PAUSE_S = 1.0


class Redial:
    """Keeps the lanes of one link connected.

    Args:
        lanes: of the link.
        dial: dials once, and returns whether the lane has a connection.
        name: of the peer.
        first: this participant dials before the peer does.
    """

    def __init__(
        self, lanes: Iterable[LinkLane], dial: Callable[[Lane], Awaitable[bool]], name: str, *, first: bool
    ) -> None:
        self._dial = dial
        self._name = name
        self.first = first
        self._loop = asyncio.get_running_loop()
        self.wanted = asyncio.Event()
        """Nothing is dialled unless it is set."""
        self.wanted.set()
        self._silent: asyncio.Future[None] = self._loop.create_future()
        self._stopped = False
        self._tasks = [self._loop.create_task(self._keep_connected(lane)) for lane in lanes]

    @property
    def silent(self) -> bool:
        """Whether pings are not answered."""
        return self._silent.done()

    @silent.setter
    def silent(self, silent: bool) -> None:
        if silent and not self.silent:
            self._silent.set_result(None)
        elif self.silent and not silent:
            self._silent = self._loop.create_future()

    def is_stale(self, lane: LinkLane) -> bool:
        """Whether a lane has been quiet for so long that the peer may have lost its connection, and rightly dials."""
        return self._loop.time() - lane.heard_at > OTHER_DIALS_S / 2

    def stop(self) -> None:
        """Stop dialling."""
        self._stopped = True
        for task in self._tasks:
            task.cancel()

    async def join(self) -> None:
        """Wait until dialling has stopped."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _keep_connected(self, lane: LinkLane) -> None:
        pause = _MIN_PAUSE_S
        while not self._stopped:
            if lane.connection is None and not self.first and self.wanted.is_set():
                await asyncio.sleep(OTHER_DIALS_S)
            await self.wanted.wait()  # the peer does not know that the link is wanted again, so this side dials at once
            if lane.connection is not None and not self.silent:
                await asyncio.wait({lane.connection.closed, self._silent}, return_when=asyncio.FIRST_COMPLETED)
                pause = _MIN_PAUSE_S
            elif not await self._try_dial(lane):
                await asyncio.sleep(pause * random.uniform(0.5, 1.0))
                pause = min(2 * pause, _MAX_PAUSE_S)

    async def _try_dial(self, lane: LinkLane) -> bool:
        """Dial once, if it is still needed. An unexpected error is logged, so that dialling continues."""
        try:
            async with lane.changing:
                return (lane.connection is not None and not self.silent) or await self._dial(lane.lane)
        except Exception:
            logger.exception("unexpected error while dialling %s", self._name)
            return False
