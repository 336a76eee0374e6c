"""The owner's changes and the rollbacks after spikes, as reports and pages have them.

A *change* is decided while a run trains: new values from `tessera set`, or a skip of samples after a spike of the loss.
This module removes what is private from it, and words it for the report, the charts and the trackers.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace

from orchestrator.environment.output.shareable import shareable
from sharding.plan.steering import Change, Steering, described


@dataclass(frozen=True)
class ShownChange:
    """A decided change, without the folders and credentials of its sources."""

    step: int
    """The first step that it applies to, counted from 0."""
    settings: str = ""
    """The new values, as `key=value`; empty for a rollback after a spike."""
    skipped: int = 0
    """The samples that were left out after a spike."""
    is_not_finite: bool = False
    """Whether they were left out for a value that is not finite instead."""

    @property
    def sentence(self) -> str:
        """What has happened."""
        if self.is_not_finite:
            return f"a value was not finite, {self.skipped:,} samples skipped"
        return self.settings or f"rollback after a loss spike, {self.skipped:,} samples skipped"


def resolved_changes(changes: Iterable[Change], steering: Steering) -> tuple[Change, ...]:
    """Return the changes with relative values, such as `now` and `+500`, replaced by the numbers they meant."""
    return tuple(replace(change, settings=json.dumps(steering.resolved(change))) for change in changes)


def shown_changes(changes: Iterable[Change]) -> list[ShownChange]:
    """Return the changes of a decision or a status."""
    return [
        ShownChange(change.step, described(shareable(change.values)), change.skipped, change.is_not_finite)
        for change in changes
    ]
