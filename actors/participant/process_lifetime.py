"""Decides when a participant's process ends by itself: after the run, without any peer, or without its lease.

The process polls `ProcessLifetime.is_over`, and simulated processes use the same rule.
"""

from __future__ import annotations

from actors.participant.runtime import MAX_QUEUE_S, ParticipantRuntime

CHECK_INTERVAL_S = 0.5
"""Time between two polls. A longer one delays the end; a shorter one only costs time."""
LINGER_S = 12.0
"""After the run has ended here, the process answers questions for this long. With less time a driver may not learn how
the run ended; with more, the process keeps its memory for longer."""
MAX_ALONE_S = 60.0
"""A process that joins a run gives up after this time without any other participant: the run has ended without it. With
less time it gives up while the others restart; with more, processes of ended runs stay longer."""
MAX_ALONE_AT_HOME_S = 86_400.0
"""Replaces `MAX_ALONE_S` for a participant with a ticket. Its own link may be down, and its user can end it."""
MAX_WITHOUT_LEASE_S = 600.0
"""A process whose lease has ended keeps its events for this long. Ray ends a node without a head much earlier."""


class ProcessLifetime:
    """Tracks how long a process has been alone. It is polled regularly, with the monotonic clock.

    Args:
        now: when the process began, in seconds.
    """

    def __init__(self, now: float) -> None:
        self._alone_since = now
        self._began_at = now

    def is_over(self, runtime: ParticipantRuntime, now: float) -> bool:
        """Return whether the run has ended here, or there is no run to join."""
        if runtime.waits_alone or not (runtime.alone and runtime.joining):
            self._alone_since = now
        if now - max(runtime.lease_until, self._began_at) > MAX_WITHOUT_LEASE_S:
            return True
        ended_at = runtime.log.ended_at
        patience_s = MAX_ALONE_AT_HOME_S if runtime.spec.mesh.trusted_decision else MAX_ALONE_S
        if runtime.spec.site.is_awaited:
            patience_s = MAX_QUEUE_S
        return now - self._alone_since > patience_s or (ended_at is not None and now - ended_at > LINGER_S)
