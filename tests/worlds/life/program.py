"""Runs a blocking function in virtual time."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from orchestrator.run.ending.errors import TerminatedError
from orchestrator.testing.kernel import Kernel
from orchestrator.testing.process_loop import ProcessKilledError

SHORTEST_SLEEP_S = 1.0
"""Commands look at their files several times a second, which would only cost processor time here."""


class Computer(Protocol):
    """What a program needs of its machine."""

    name: str
    sleeps_until: float

    def in_use(self) -> AbstractContextManager[None]:
        """Make this machine's files those of the user while the block lasts."""


class Program(threading.Thread):
    """A command on a machine. Its thread runs only while that of the world waits for it, so a seed replays.

    Args:
        kernel: the world's clock.
        machine: on which it runs.
        work: the command. It waits only through `sleep`.
    """

    def __init__(self, kernel: Kernel, machine: Computer, work: Callable[[], object]) -> None:
        super().__init__(name=machine.name, daemon=True)
        self._machine = machine
        self.has_ended = False
        self.is_restarted = False
        """Whether the command has started itself again."""
        self.restarts = 0
        """How often it has."""
        self.is_interrupted = False
        """Whether it has noticed Ctrl+C or SIGTERM."""
        self.error: BaseException | None = None
        """What the command has raised, unless it was killed or interrupted."""
        self.background: list[Callable[[], object]] = []
        """What the command's other threads would do while its participant runs."""
        self._kernel = kernel
        self._work = work
        self._signal: BaseException | None = None
        self._own_turn = threading.Semaphore(0)
        self._world_turn = threading.Semaphore(0)
        self.start()
        kernel.after(0.0, self._wake)

    @staticmethod
    def current() -> Program:
        """Return the program that calls this."""
        thread = threading.current_thread()
        assert isinstance(thread, Program)
        return thread

    def run(self) -> None:
        """Do the work, in the thread."""
        try:
            self._wait_for_turn()
            self._work()
        except ProcessKilledError, KeyboardInterrupt:
            pass
        except BaseException as error:  # the world judges it
            self.error = error
        finally:
            self.has_ended = True
            self._world_turn.release()

    def interrupt(self) -> None:
        """Press Ctrl+C. The command notices it when it wakes up."""
        self._signal = KeyboardInterrupt()

    def terminate(self) -> None:
        """Send SIGTERM, as the scheduler of a job does. The command notices it when it wakes up."""
        self._signal = TerminatedError()

    def kill(self) -> None:
        """End the command now."""
        while not self.has_ended:
            self._signal = ProcessKilledError(self.name)
            self._take_turn()

    def sleep(self, seconds: float) -> None:
        """Let the world go on meanwhile. Only the program itself may call this."""
        self._kernel.after(max(seconds, SHORTEST_SLEEP_S), self._wake)
        self._world_turn.release()
        self._wait_for_turn()

    def _wait_for_turn(self) -> None:
        self._own_turn.acquire()
        signal = self._signal
        self._signal = None
        if signal is not None:
            self.is_interrupted = True
            raise signal

    def _wake(self) -> None:
        if self.has_ended:
            return
        if self._kernel.now < self._machine.sleeps_until:
            self._kernel.at(self._machine.sleeps_until, self._wake)
        else:
            self._take_turn()

    def _take_turn(self) -> None:
        with self._machine.in_use():
            self._own_turn.release()
            self._world_turn.acquire()


def sleep(seconds: float) -> None:
    """Stand in for `time.sleep` in a program."""
    Program.current().sleep(seconds)


@contextmanager
def in_background(work: Callable[[], object]) -> Iterator[None]:
    """Stand in for a thread of the calling program. Its run does the work every second while the block lasts."""
    background = Program.current().background
    background.append(work)
    try:
        yield
    finally:
        background.remove(work)
