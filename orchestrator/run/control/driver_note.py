"""How commands reach a driver that has no participants, as while it waits for nodes: through Ray's key-value store.

Commands such as `tessera status` and `tessera stop` usually talk to participants. When there are none, the driver's
`Supervisor` writes there what it is doing, and reads whether a user has asked it to stop.
"""

from __future__ import annotations

import time

from ray.experimental import internal_kv

from actors.interface.spec import NAMESPACE


class DriverNote:
    """What the driver of a run waits for, and whether a user has stopped that run."""

    def __init__(self, run_id: str) -> None:
        self._waiting_key = f"{run_id}/waiting"
        self._since_key = f"{run_id}/waiting-since"
        self._layout_key = f"{run_id}/layout"
        self._stop_key = f"{run_id}/stop"

    def waiting(self) -> str:
        """Return what the driver has last said that it does without participants; empty while it has some."""
        return (internal_kv._internal_kv_get(self._waiting_key, namespace=NAMESPACE) or b"").decode()

    def waited_s(self) -> float:
        """Return for how long the driver has been without participants, by the clocks of both machines."""
        since = internal_kv._internal_kv_get(self._since_key, namespace=NAMESPACE)
        return max(0.0, time.time() - float(since)) if since else 0.0

    def set_waiting(self, text: str) -> None:
        """Say what the driver does without participants."""
        internal_kv._internal_kv_put(self._waiting_key, text, namespace=NAMESPACE)
        if text:
            internal_kv._internal_kv_put(self._since_key, str(time.time()), overwrite=False, namespace=NAMESPACE)
        else:
            internal_kv._internal_kv_del(self._since_key, namespace=NAMESPACE)

    def layout(self) -> str:
        """Return why the run has fewer stages than it should, or why it cannot; empty while it has enough nodes."""
        return (internal_kv._internal_kv_get(self._layout_key, namespace=NAMESPACE) or b"").decode()

    def set_layout(self, text: str) -> None:
        """Say what a lack of nodes means for the run's stages."""
        internal_kv._internal_kv_put(self._layout_key, text, namespace=NAMESPACE)

    def request_stop(self) -> None:
        """Keep the driver from starting the run again."""
        internal_kv._internal_kv_put(self._stop_key, "", namespace=NAMESPACE)

    def is_stop_requested(self) -> bool:
        """Whether `request_stop` was called since `clear`."""
        return bool(internal_kv._internal_kv_exists(self._stop_key, namespace=NAMESPACE))

    def clear(self) -> None:
        """Delete all entries of this run."""
        for key in (self._waiting_key, self._since_key, self._layout_key, self._stop_key):
            internal_kv._internal_kv_del(key, namespace=NAMESPACE)
