"""Signals that end the driver: SIGTERM stops the run, and nothing interrupts its cleanup."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from types import FrameType

from orchestrator.run.ending.errors import TerminatedError

INTERRUPTED = threading.Event()
"""An event that is set once a user has asked this process to end."""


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
    """Raise TerminatedError on SIGTERM. Only the main thread gets signals, so in any other this does nothing."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous = signal.getsignal(signal.SIGTERM)
    install_sigterm_handler()
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)


def install_sigterm_handler() -> None:
    """Raise TerminatedError on SIGTERM. `ray.init` replaces the handler, so call this again after it."""

    def terminate(number: int, frame: FrameType | None) -> None:
        raise TerminatedError

    signal.signal(signal.SIGTERM, terminate)


def ignore_sigterm() -> None:
    """Ignore SIGTERM until `sigterm_raises` ends."""
    signal.signal(signal.SIGTERM, lambda *_: None)


@contextlib.contextmanager
def ignored_interrupts() -> Iterator[None]:
    """Only note Ctrl+C and SIGTERM."""
    previous = {
        number: signal.signal(number, lambda *_: INTERRUPTED.set()) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
