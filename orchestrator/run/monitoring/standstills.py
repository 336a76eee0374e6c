"""Combines what the participants say about a standstill, for `tessera status` and the driver's log. Pure.

A *standstill* is a time in which no step has been committed for clearly longer than usual. Each participant reports the
cause that it sees.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from actors.interface.status import Cause, MeshStatus, RunPhase, Standstill
from actors.run_events.driver import RunStandsStill, StandstillEnded
from orchestrator.telemetry.incidents.incident import about

FIRST_LINE_S = 20.0
"""The driver's log names a standstill after this time, and again whenever it has lasted twice as long."""


def combined(reports: Iterable[tuple[tuple[int, ...], Standstill | None]]) -> Standstill | None:
    """Return the standstill of the whole run, with the cause that explains most.

    Each report begins with how far its participant has got. One that is behind the others may only be cut off.
    """
    reports = list(reports)
    newest = max((progress for progress, _ in reports), default=())
    standstills = [standstill for progress, standstill in reports if progress == newest and standstill is not None]
    if not standstills:
        return None
    # Of the causes, the one that `Cause` lists first explains most.
    best = min(standstills, key=lambda standstill: list(Cause).index(standstill.cause))
    return replace(best, seconds=max(standstill.seconds for standstill in standstills))


def as_of_now(status: MeshStatus, standstill: Standstill | None) -> MeshStatus:
    """Return a status with the run's standstill. While it lasts, the speeds of the last steps no longer hold."""
    if standstill is None:
        return replace(status, standstill=None)
    return replace(
        status,
        standstill=standstill,
        phase=RunPhase.PAUSED if status.phase == RunPhase.TRAINING else status.phase,
        participants=tuple(replace(member, tokens_per_s=0.0) for member in status.participants),
        profiles={},
    )


class StandstillLog:
    """Decides when the driver's log reports a standstill, and its end."""

    def __init__(self) -> None:
        self._told: Standstill | None = None
        self._commit = (0, 0)
        """The newest commit when it was told."""
        self._seconds = 0.0

    def take(
        self, standstill: Standstill | None, commit: tuple[int, int]
    ) -> Iterator[RunStandsStill | StandstillEnded]:
        """Yield the event to log now, if any. `commit` is the driver's newest, as (number of rollbacks, step)."""
        if self._told is not None and commit != self._commit:
            self._told = None
            yield StandstillEnded(about(self._seconds))
        elif standstill is not None and standstill.seconds >= FIRST_LINE_S:
            self._seconds = standstill.seconds
            if self._is_news(standstill):
                self._told = standstill
                self._commit = commit
                yield RunStandsStill(about(standstill.seconds), standstill.cause.value, standstill.detail)

    def _is_news(self, standstill: Standstill) -> bool:
        """Whether a standstill is new, has lasted twice as long as last told, or has another cause after a while."""
        told = self._told
        if told is None or standstill.seconds >= 2 * told.seconds:
            return True
        return standstill.cause != told.cause and standstill.seconds >= told.seconds + FIRST_LINE_S
