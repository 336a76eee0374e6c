"""How the main thread of a Ray actor deals with signals, so that it can sleep while the actor is idle.

Ray wakes that thread every 10 ms to run Python's signal handlers, which takes 0.6 % of a core, and has no setting for
it. So while the actor has no work, a handler keeps the thread waiting. That thread also hands Ray's calls to the
others, so the first call after a pause is late by up to a nap. Peers, microbatches and tokens do not go through Ray.
"""

from __future__ import annotations

import _thread
import signal
import threading
import time
from types import FrameType

IDLE_S = 5.0
"""An actor is idle after this time without work."""
NAP_S = 0.25
AWAKE_S = 0.01
"""The time between two naps, in which Ray hands out the calls that have come."""
_SIGNAL = signal.SIGURG
"""Only its handler is used. The signal is never sent, so it interrupts no system call."""


class IdleWorker:
    """Lets an idle actor's main thread nap. An actor makes one in its constructor, and calls `wake` for any work.

    Without `may_nap`, it stays awake until `allow_naps`.
    """

    def __init__(self, nap_s: float = NAP_S, *, may_nap: bool = True) -> None:
        self._nap_s = nap_s
        self._may_nap = threading.Event()
        if may_nap:
            self._may_nap.set()
        self._has_work = threading.Event()
        self._has_work.set()
        if threading.current_thread() is threading.main_thread() and _is_ray_worker():
            signal.signal(_SIGNAL, self._nap)
            threading.Thread(target=self._ask_for_naps, name="naps", daemon=True).start()

    def wake(self) -> None:
        """End a nap at once, and allow none for `IDLE_S`. Any thread may call it."""
        self._has_work.set()

    def allow_naps(self) -> None:
        """Begin to nap after `IDLE_S` without work."""
        self._may_nap.set()

    def _ask_for_naps(self) -> None:
        self._may_nap.wait()
        while True:
            if self._has_work.is_set():
                self._has_work.clear()
                time.sleep(IDLE_S)
            else:
                _thread.interrupt_main(_SIGNAL)
                time.sleep(self._nap_s + AWAKE_S)

    def _nap(self, number: int, frame: FrameType | None) -> None:
        if frame is not None and frame.f_code.co_name == "main_loop":  # anywhere else, the thread has work
            self._has_work.wait(self._nap_s)


def _is_ray_worker() -> bool:
    import ray

    return bool(ray.is_initialized() and ray.get_runtime_context().worker.mode == ray.WORKER_MODE)


# An actor finds a scheduler's signals blocked if its Ray cluster was started for its run.


def unblock_signals() -> None:
    """Unblock a scheduler's signals, and handle them by doing nothing. Call it before the actor starts any thread.

    A process that a user's part starts would inherit the block, and could then not be terminated. It inherits no
    handler.
    """
    if threading.current_thread() is not threading.main_thread():
        return
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ()) & {signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}
    for number in blocked:
        signal.signal(number, lambda *_: None)
        signal.siginterrupt(number, False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)
