"""A replica's own speed while microbatches are always under way. Pure."""

from __future__ import annotations

from actors.steps.core.events import Computed
from actors.steps.core.shard_jobs import JobKind
from actors.steps.pipeline.schedules import PipelineSchedule

CROSSINGS = {JobKind.FORWARD: 0.5, JobKind.BACKWARD: 0.5, JobKind.LOSS: 1.0, JobKind.EVALUATE: 0.5}
"""The share of a microbatch's traffic that goes with each kind of pass."""
FADE = 0.75
"""The weight of earlier measurements after a step."""
SENDERS_PACE = 2.0
"""Tensors take up to this many times as long to arrive because their senders also send to others. If that counted
against the receiver, one that got less work would seem slower, and get still less."""


class SpeedMeter:
    """Credits each pass with its share of a microbatch.

    Counting only finished microbatches would make a replica seem slow whenever many are in flight. Routes that follow
    such noise leave a third of a deep pipeline idle.
    """

    def __init__(self, schedule: PipelineSchedule) -> None:
        self._schedule = schedule
        self._computed = 0.0
        self._crossed = 0.0
        self._busy_s = 0.0
        self._upload_s = 0.0
        self._download_s = 0.0

    def add(self, event: Computed, *, senders_set_pace: bool = False) -> None:
        """Take the times of a pass. `senders_set_pace`: this replica's downlink is not known to be full."""
        self._computed += self._schedule.cost(event.job.kind)
        self._crossed += CROSSINGS.get(event.job.kind, 0.0)
        self._busy_s += event.seconds
        self._upload_s += event.upload_seconds
        self._download_s += event.download_seconds / SENDERS_PACE if senders_set_pace else event.download_seconds

    def fade(self) -> None:
        """Let earlier passes count less."""
        self._computed *= FADE
        self._crossed *= FADE
        self._busy_s *= FADE
        self._upload_s *= FADE
        self._download_s *= FADE

    @property
    def microbatch_s(self) -> float:
        """The time of a microbatch on the device or on a link, whichever is longer; 0 before a whole one."""
        if self._crossed < 1:
            return 0.0
        return max(self._busy_s / self._computed, self._upload_s / self._crossed, self._download_s / self._crossed)
