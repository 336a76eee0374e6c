"""Prepares a process that is Tessera's own, before its slow imports. A user's program gets none of this."""

from __future__ import annotations

import os
import signal
import threading
from types import FrameType

NO_AUTO_CONNECT = {"RAY_ENABLE_AUTO_CONNECT": "0"}
"""Without it, any call to Ray before a connection starts a cluster with Ray's defaults, which contacts others."""
WARNED = threading.Event()
"""An event that is set once SIGUSR1 has come, by which schedulers warn that a job's time is nearly over."""


def prepare_own_process() -> None:
    """Let SIGUSR1 stop this process as SIGTERM does, and keep Ray from starting by itself. Ray is not imported yet."""
    os.environ.update(NO_AUTO_CONNECT)
    if threading.current_thread() is threading.main_thread():
        stop_at_warning()


def stop_at_warning() -> None:
    """Treat SIGUSR1 like SIGTERM, whatever handles that at the time."""

    def warned(number: int, frame: FrameType | None) -> None:
        WARNED.set()
        signal.raise_signal(signal.SIGTERM)

    signal.signal(signal.SIGUSR1, warned)
