"""Events that a user reads as they are, each only once."""

from __future__ import annotations

from collections import deque

from actors.interface.status import Event
from actors.run_events.base import Severity
from actors.run_events.membership import PartitionDetected, PartitionHealed
from actors.run_events.participant import MessageRefused
from orchestrator.telemetry.incidents.incident import Notice
from orchestrator.telemetry.incidents.run_history import RunHistory

GATHER_S = 2.0
"""After this time a notice is shown, with the number of participants that report the same."""
REPEAT_S = 600.0
"""What is reported again within this time is not told again."""
MAX_KNOWN = 1000
"""Notices that are remembered."""
UNUSUAL_REFUSALS = ("wrong-version", "wrong-run", "wrong-identity", "handler-failed", "accept")
"""Reasons. Others occur whenever a participant restarts, or a port scanner comes by; `tessera status` counts them."""
SUBJECTS = ("participant", "peer", "name", "leader")
"""Fields that say who reports, not what."""


class Notices:
    """Shows events that are not part of a larger incident."""

    def __init__(self, history: RunHistory) -> None:
        self._history = history
        self._known: dict[object, Notice] = {}
        self._unsettled: deque[Notice] = deque(maxlen=MAX_KNOWN)

    def take(self, at: float, event: Event) -> None:
        """Take an event."""
        self._follow_partition(event)
        if event.severity == Severity.DETAIL or (_is_refusal(event) and self._is_expected(event)):
            return
        key = _key(event)
        known = self._known.get(key)
        if known is not None and at - known.began < REPEAT_S:
            known.others += event.participant != known.participant and not known.is_settled
            known.repeats += 1
            return
        text = f"a message or connection was refused: {event.detail}" if _is_refusal(event) else event.detail
        notice = Notice(at, Severity(event.severity), event.participant, at, text=text)
        self._known.pop(key, None)
        self._known[key] = notice
        if len(self._known) > MAX_KNOWN:
            del self._known[next(iter(self._known))]
        self._unsettled.append(notice)
        self._history.add(notice)

    def _is_expected(self, refusal: Event) -> bool:
        return self._history.is_over or refusal.data.get("reason") not in UNUSUAL_REFUSALS

    def _follow_partition(self, event: Event) -> None:
        if event.name == PartitionDetected.__name__:
            self._history.partitioned.update(event.data.get("silent", ()))
        elif event.name == PartitionHealed.__name__:
            self._history.partitioned.clear()

    def forget(self) -> None:
        """Tell the next events even if they repeat earlier ones."""
        self._known.clear()

    def advance(self, now: float) -> None:
        """Settle notices that are old enough."""
        for notice in self._unsettled:
            notice.is_settled |= now - notice.began >= GATHER_S
        while self._unsettled and self._unsettled[0].is_settled:
            self._unsettled.popleft()


def _is_refusal(event: Event) -> bool:
    return event.name == MessageRefused.__name__


def _key(event: Event) -> object:
    """Return what is equal if two events tell the same."""
    if _is_refusal(event):
        return event.name, event.data.get("reason")
    return event.name or event.detail, repr({key: value for key, value in event.data.items() if key not in SUBJECTS})
