"""Prepares a process that is Tessera's own, before its slow imports. A user's program gets none of this."""

from __future__ import annotations

import os
import signal
import threading
from types import FrameType

from orchestrator.environment.output.working_folder import remember_working_folder
from sharding.devices import need_no_c_compiler
from sharding.measurement.card_lists import complete_lists

NO_AUTO_CONNECT = {"RAY_ENABLE_AUTO_CONNECT": "0"}
"""Without it, any call to Ray before a connection starts a cluster with Ray's defaults, which contacts others."""
WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""The signals by which schedulers warn that a job's time is nearly over. LSF and submitit use the second."""
SCHEDULER_SIGNALS = (signal.SIGTERM, *WARNINGS)
WARNED = threading.Event()
"""An event that is set once one of the `WARNINGS` has come."""
_OWN_SIGTERMS: list[None] = []
"""An entry for each call of `terminate_self`. Unlike adding to a number, appending is atomic."""


def prepare_own_process() -> None:
    """Let a warning stop this process like SIGTERM, and keep Ray from starting by itself. Ray is not imported yet."""
    os.environ.update(NO_AUTO_CONNECT)
    remember_working_folder()
    complete_lists()
    need_no_c_compiler()
    if threading.current_thread() is threading.main_thread():
        stop_at_warning()


def stop_at_warning() -> None:
    """Treat the `WARNINGS` like SIGTERM, whatever handles that at the time."""

    def warned(number: int, frame: FrameType | None) -> None:
        WARNED.set()
        terminate_self()

    for number in WARNINGS:
        signal.signal(number, warned)


def terminate_self() -> None:
    """Send SIGTERM to the main thread. Unlike a scheduler's SIGTERM, this one announces no SIGKILL."""
    _OWN_SIGTERMS.append(None)
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)


def own_sigterms() -> int:
    """Return how often `terminate_self` has been called."""
    return len(_OWN_SIGTERMS)
