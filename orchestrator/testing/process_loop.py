"""An asyncio event loop in virtual time, which simulates one process.

asyncio code runs in it unchanged. The process can be paused, so that its callbacks wait, and killed between any two
callbacks or effects. All processes of a world share one `Kernel`.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any, TypeVar, TypeVarTuple, cast
from weakref import WeakSet

from orchestrator.testing.kernel import Kernel

T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class ProcessKilledError(BaseException):
    """Unwinds the stack of a process that was killed in the middle of a callback."""


class ProcessLoop(asyncio.AbstractEventLoop):
    """The event loop of one process.

    Work for executors runs at once in the loop, because a world has one thread.

    Args:
        kernel: the world's clock.
        name: the process's name, for messages.
    """

    def __init__(self, kernel: Kernel, name: str) -> None:
        self._kernel = kernel
        self.name = name
        self.dead = False
        self._paused = False
        self._postponed: list[asyncio.Handle] = []
        """Callbacks that were due while the process was paused."""
        self._tasks: WeakSet[asyncio.Task[Any]] = WeakSet()
        self.errors: list[str] = []
        """Exceptions that the process did not catch."""
        self.on_error: Callable[[BaseException], None] = lambda error: None
        """Called with each of them."""

    # --- the process -----------------------------------------------------------------------------------------------

    def kill(self) -> None:
        """Kill the process: none of its callbacks runs after this."""
        self.dead = True
        self._postponed.clear()
        for task in self._tasks:
            coro = task.get_coro()
            if inspect.iscoroutine(coro) and inspect.getcoroutinestate(coro) == inspect.CORO_CREATED:
                coro.close()  # Python would warn of one that never ran

    def pause(self) -> None:
        """Stop the process, as SIGSTOP does."""
        self._paused = True

    def resume(self) -> None:
        """Let the process continue with the callbacks that were due."""
        self._paused = False
        waiting = self._postponed
        self._postponed = []
        for handle in waiting:
            self._kernel.after(0.0, self._run, handle)

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a coroutine as a task of this process. Callers are outside the loop."""
        return self.create_task(work)

    def _schedule(self, when: float, handle: asyncio.Handle) -> None:
        # The tasks of a dead process unwind when Python collects them, at a time that no seed determines.
        if not self.dead:
            self._kernel.at(when, self._run, handle)

    def _run(self, handle: asyncio.Handle) -> None:
        if self.dead or handle.cancelled():
            return
        if self._paused:
            self._postponed.append(handle)
            return
        before = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            handle._run()
        finally:
            asyncio._set_running_loop(before)

    # --- the interface of asyncio ----------------------------------------------------------------------------------

    def time(self) -> float:
        """Seconds since the beginning of the world."""
        return self._kernel.now

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback for the current time."""
        handle = asyncio.Handle(callback, args, self, context)
        self._schedule(self._kernel.now, handle)
        return handle

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback with `call_soon`, which is enough because a world has one thread."""
        return self.call_soon(callback, *args, context=context)

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback this many seconds later."""
        return self.call_at(self._kernel.now + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback for a time."""
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._schedule(when, handle)
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: `_run` skips cancelled callbacks."""

    def create_future(self) -> asyncio.Future[Any]:
        """A future of this loop."""
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Coroutine[Any, Any, T],
        *,
        name: str | None = None,
        context: Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[T]:
        """A task of this loop."""
        if self.dead:
            coro.close()  # a dead process starts no tasks
            return cast(asyncio.Task[T], self.create_future())
        task = asyncio.Task(coro, loop=self, name=name, context=context, eager_start=bool(eager_start))
        self._tasks.add(task)
        return task

    def run_in_executor(self, executor: object, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Run the function at once, and return a future with its result."""
        future: asyncio.Future[T] = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Record an exception that was not caught, unless the process is dead."""
        error = context.get("exception")
        if not self.dead and not isinstance(error, ProcessKilledError):
            self.errors.append(f"{context.get('message', '')}: {error!r}")
            if error is not None:
                self.on_error(error)

    def get_debug(self) -> bool:
        """Return False."""
        return False

    def is_running(self) -> bool:
        """Whether the process is alive."""
        return not self.dead

    def is_closed(self) -> bool:
        """Whether the process is dead."""
        return self.dead
