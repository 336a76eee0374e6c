"""Tracks arithmetic on large chunks that runs in other threads, so that it does not block the protocol.

`StepContext.compute` registers the work with a callback, and emits an `Offload` effect. The event `OffloadDone` brings
the result, and the callback then runs in the protocol's own thread.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from actors.steps.shared.effects import Offload
from actors.steps.shared.events import OffloadDone


class Offloads:
    """The `Offload` effects under way. Whoever starts one also bounds their number."""

    def __init__(self) -> None:
        self._count = 0
        self._waiting: dict[int, tuple[object, Callable[[Any], None]]] = {}

    def start(self, owner: object, work: Callable[[], Any], then: Callable[[Any], None]) -> Offload:
        """Return the effect for this work. `then` gets its result in a later event."""
        self._count += 1
        self._waiting[self._count] = owner, then
        return Offload(self._count, work)

    def is_awaited_by(self, owner: object) -> bool:
        """Whether any work of this owner is under way."""
        return any(waiting_owner is owner for waiting_owner, _ in self._waiting.values())

    def cancel(self, owner: object) -> None:
        """Drop the results of this owner's work."""
        self._waiting = {number: entry for number, entry in self._waiting.items() if entry[0] is not owner}

    def finish(self, event: OffloadDone) -> None:
        """Hand a result over, unless it is cancelled. Raises the error that the work has met."""
        if event.number not in self._waiting:
            return
        _, then = self._waiting.pop(event.number)
        if event.error is not None:
            raise event.error
        then(event.result)
