"""Signals that end the driver: SIGTERM, SIGUSR1 and SIGUSR2 stop the run, and nothing interrupts its cleanup.

A scheduler ends a job with such a signal. `sigterm_raises` turns it into `TerminatedError` in the main thread, so that
the driver can stop the run with a last checkpoint. The other context managers protect blocks that must not be cut
short, and keep Ray from replacing the handler.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

from orchestrator.run.ending.errors import TerminatedError
from orchestrator.run.ending.own_process import SCHEDULER_SIGNALS, own_sigterms, stop_at_warning, terminate_self

INTERRUPTED = threading.Event()
"""An event that is set once a user has asked this process to end."""
REPEAT_S = 1.0
"""A SIGTERM that follows another within this time is the same request, which has taken two ways."""
POSTPONED_S = 2.0
"""The longest time for which SIGTERM waits for a block, which may be in a user's slow callback."""


def end_with_terminal() -> None:
    """Treat a terminal that closes like SIGTERM, unless `nohup` has started this process."""

    def closed(number: int, frame: FrameType | None) -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)  # both the terminal and its shell send it
        if not INTERRUPTED.is_set():
            signal.raise_signal(signal.SIGTERM)

    if threading.current_thread() is threading.main_thread() and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        signal.signal(signal.SIGHUP, closed)


@contextlib.contextmanager
def sigterm_raises() -> Iterator[None]:
    """Raise TerminatedError on a scheduler's signals. Only the main thread gets signals, so others do nothing here."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = {number: signal.getsignal(number) for number in SCHEDULER_SIGNALS}
    install_sigterm_handler()
    stop_at_warning()
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def install_sigterm_handler() -> None:
    """Raise TerminatedError on SIGTERM. `ray.init` replaces the handler, so call this again after it."""
    raised_at = -math.inf

    def terminate(number: int, frame: FrameType | None) -> None:
        nonlocal raised_at
        if time.monotonic() - raised_at > REPEAT_S:
            raised_at = time.monotonic()
            raise TerminatedError

    signal.signal(signal.SIGTERM, terminate)


@contextlib.contextmanager
def sigterm_postponed() -> Iterator[None]:
    """Let a block finish before SIGTERM is handled, unless it takes more than `POSTPONED_S` from then on."""
    handler = signal.getsignal(signal.SIGTERM)
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        yield
        return
    reminder = threading.Timer(POSTPONED_S, terminate_self)
    came_at: float | None = None

    def postpone(number: int, frame: FrameType | None) -> None:
        nonlocal came_at
        if came_at is None:
            came_at = time.monotonic()
            reminder.start()
        elif time.monotonic() - came_at >= POSTPONED_S:
            handler(number, frame)

    signal.signal(signal.SIGTERM, postpone)
    try:
        yield
    finally:
        reminder.cancel()
        signal.signal(signal.SIGTERM, handler)
    if came_at is not None:
        terminate_self()


@contextlib.contextmanager
def children_shielded() -> Iterator[None]:
    """Block a scheduler's signals for the processes that this thread starts inside the block, and their children.

    A scheduler signals all processes of a job at once, but Ray has to live until the last checkpoint is written.
    Only Linux has this: elsewhere, Ray needs SIGTERM to end its processes when their parent has died.
    """
    blocked = SCHEDULER_SIGNALS if sys.platform == "linux" else ()
    before = signal.pthread_sigmask(signal.SIG_BLOCK, blocked)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


@contextlib.contextmanager
def handlers_kept() -> Iterator[None]:
    """Install the handler of SIGTERM again after the block. `ray.shutdown` removes it without Python's knowledge."""
    handler = signal.getsignal(signal.SIGTERM)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)


def ignore_sigterm() -> None:
    """Ignore SIGTERM until `sigterm_raises` ends."""
    signal.signal(signal.SIGTERM, lambda *_: None)


@contextlib.contextmanager
def ignored_interrupts() -> Iterator[None]:
    """Within this context, Ctrl+C and SIGTERM only set `INTERRUPTED`, and interrupt nothing."""
    previous = {
        number: signal.signal(number, lambda *_: INTERRUPTED.set()) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def sigterm_watched(terminated: Callable[[], None]) -> Iterator[None]:
    """Call a function in another thread when SIGTERM comes from outside. The block waits for the call at its end.

    That works whatever handles the signal, and also while the main thread is stuck.
    Only the main thread may enter it, and SIGTERM must have a handler in Python.
    """
    # Python writes the number of each signal to the wakeup pipe at once, before any handler runs.
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    own_before = own_sigterms()

    def watch() -> None:
        sigterms = 0
        answered = 0
        while numbers := os.read(reading, 256):
            sigterms += numbers.count(signal.SIGTERM)
            from_outside = sigterms - (own_sigterms() - own_before)
            if from_outside > answered:
                answered = from_outside
                terminated()

    thread = threading.Thread(target=watch, name="signals", daemon=True)
    thread.start()
    previous = signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    try:
        yield
    finally:
        signal.set_wakeup_fd(previous)
        os.close(writing)
        thread.join()
        os.close(reading)
