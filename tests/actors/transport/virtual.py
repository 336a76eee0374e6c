"""An event loop with real sockets, whose time jumps to the next timer when no socket is ready.

So a wait costs nothing, and what a transfer takes depends on its timers and not on the machine. Only for sockets
between participants of this process: what another process does takes no time here.
"""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from actors.transport.streams.stream import THREAD_NAME

SHARE = 0.02
"""Before a jump, sockets are polled for this share of it, because written bytes may be on their way."""
SHORTEST_S, LONGEST_S = 1e-4, 5e-3
ARRIVAL_S = 0.2
"""On a busy machine, written bytes take a while to arrive. After this time, they count as lost."""
UNACKED_AT = 24
"""Offset of tcpi_unacked in the tcp_info of Linux."""


class JumpingSelector(selectors.DefaultSelector):
    """Polls sockets briefly, and then advances the time of the loop."""

    def __init__(self) -> None:
        super().__init__()
        self.passed = 0.0
        self.threads = 0
        """Work of other threads for the loop; time does not advance before it is done."""
        self._stream_states: dict[int | None, list[str]] = {}

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is not None and timeout <= 0:
            return super().select(0)
        if timeout is None or self.threads:
            return super().select(None)
        ready = super().select(min(LONGEST_S, max(SHORTEST_S, SHARE * timeout)))
        until = time.monotonic() + ARRIVAL_S
        while not ready and self._is_moving() and time.monotonic() < until:
            ready = super().select(SHORTEST_S)
        ready = ready or super().select(0)  # a thread may have ended its work meanwhile
        if not ready:
            self.passed += timeout
        return ready

    def _is_moving(self) -> bool:
        """Whether packets are on their way. Bytes that wait because their receiver does not read are not."""
        if sys.platform != "linux":
            return False
        return sum(_unacknowledged(key.fd) for key in self.get_map().values()) > 0 or self._streams_work()

    def _streams_work(self) -> bool:
        """Whether a thread of a parallel stream can run, or has run since the last look."""
        states = {}
        for thread in threading.enumerate():
            if thread.name == THREAD_NAME:
                with contextlib.suppress(OSError):  # it has just ended
                    status = Path(f"/proc/self/task/{thread.native_id}/status").read_text().splitlines()
                    states[thread.native_id] = [line for line in status if "State:" in line or "ctxt_switches" in line]
        before = self._stream_states
        self._stream_states = states
        return states != before or any("sleeping" not in lines[0] for lines in states.values())


def _unacknowledged(fd: int) -> int:
    """Return how many packets of a socket have not arrived yet. Those that it has got are acknowledged now."""
    with contextlib.suppress(OSError), socket.fromfd(fd, socket.AF_INET, socket.SOCK_STREAM) as sock:  # not TCP
        if not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, UNACKED_AT + 4)
            return int(struct.unpack_from("I", info, UNACKED_AT)[0])
    return 0


class VirtualLoop(asyncio.SelectorEventLoop):
    """Seconds since the start. They advance when all tasks wait for a timer."""

    def __init__(self) -> None:
        self._jumping = JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        return 1000.0 + self._jumping.passed

    def stall(self, seconds: float) -> None:
        """Simulate that the process did not run for a while."""
        self._jumping.passed += seconds

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        future = super().run_in_executor(executor, func, *args)
        self._jumping.threads += 1
        future.add_done_callback(self._thread_done)
        return future

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Wait without a deadline: the clock would jump to it while the real threads still end."""
        await super().shutdown_default_executor()

    def _thread_done(self, future: asyncio.Future[Any]) -> None:
        self._jumping.threads -= 1


def virtually[Result](main: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
    """Run a test in virtual time."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main())


def now() -> float:
    """Return the time of the running loop in seconds."""
    return asyncio.get_running_loop().time()


async def passes(seconds: float) -> None:
    """Let virtual time pass. Everything that is due happens."""
    assert isinstance(asyncio.get_running_loop(), VirtualLoop), "tests must not sleep in real time"
    await asyncio.sleep(seconds)


async def ready_tasks_have_run() -> None:
    """Let all other tasks of any loop run until they wait for a timer, a socket or a thread."""
    await asyncio.sleep(0)
    while asyncio.get_running_loop()._ready:  # noqa: ASYNC110
        await asyncio.sleep(0)
