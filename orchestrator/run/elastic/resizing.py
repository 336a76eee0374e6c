"""Decides when a run with too few nodes goes on in fewer stages, and when it takes more stages again. Pure.

`Layouts` feeds `Resizing` with times and room, and asks its `should_` methods. Each change of the layout needs a new
*launch*: all participants stop, and new ones start from a checkpoint.

This is the ski-rental problem: waiting is like renting, and a smaller layout like buying. Each second of waiting costs
the training that the smaller layout would have done. The smaller layout costs two launches, there and back, and the
steps that it repeats. Without any knowledge, it is best to wait until both are equal, which never costs more than twice
the better choice. The waits that the run has seen move that moment.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from dataclasses import dataclass

from actors.interface.status import MeshStatus

REMEMBERED_WAITS = 16
MIN_WAITS = 2
"""The number of comparable waits from which the next one is predicted."""
PATIENCE = 2.0
"""While the earlier waits promise a node soon, the run waits up to this many times as long as it otherwise would."""
MIN_PROFIT = 2.0
"""More stages have to save this many times their cost before the run ends. The speeds are only estimates."""
MAX_CALM_S = 3600.0
"""The longest time for which new nodes have to stay before the run relies on them."""


@dataclass(frozen=True)
class Size:
    """A layout that fits the nodes which are there."""

    stages: int
    speed: float
    """Its estimated speed. The user's layout with one replica of each stage has 1."""


@dataclass(frozen=True)
class Setback:
    """What a run with a lost stage gives up by changing its layout. Snapshots fit only the stages that wrote them."""

    steps: int = 0
    """The steps that a smaller layout would repeat from the checkpoint, and a newcomer with a snapshot would not."""
    obstacle: str = ""
    """Why the run must not give up those steps; empty if it may."""


def setback(status: MeshStatus, first_commit: int) -> Setback:
    """Return what a restart from the newest checkpoint would cost a launch that has begun with `first_commit`."""
    saved = status.checkpoint[1] if status.checkpoint else first_commit
    if status.has_outlasted_warning and status.commit > saved:
        obstacle = f"a warned node has saved step {status.commit} only in a snapshot, which needs the same stages"
        return Setback(status.commit - saved, obstacle)
    return Setback(max(0, status.snapshot_commit - saved))


class Resizing:
    """Follows a run through all its launches.

    Args:
        stages: of the user's layout.
        launch_s: the estimated time from the start of participants to their first step, until it is measured.
    """

    def __init__(self, stages: int, launch_s: float) -> None:
        self._full_stages = stages
        self.size = Size(stages, 1.0)
        """The layout of the newest launch."""
        self._launch_s = launch_s
        self._stop_s = 0.0
        self._launched_at: float | None = None
        """When the participants were started, until their first step."""
        self._short_since: dict[int, float] = {}
        """Stages -> since when the cluster has had no room for so many."""
        self._waits = deque[float](maxlen=REMEMBERED_WAITS)
        self._has_given_up = False
        """Whether the run has been stopped in order to go on in fewer stages."""
        self._larger_since = math.inf
        """Since when a faster layout has fitted."""
        self._pays_off_at = -math.inf
        """When the last change to more stages will have saved what it has cost."""
        self._flaps = 0
        """How many changes to more stages in a row have lost their nodes before they had paid off."""

    @property
    def relaunch_s(self) -> float:
        """The time for which a change of the layout keeps the run from training."""
        return self._stop_s + self._launch_s

    @property
    def has_trained(self) -> bool:
        """Whether the newest launch has committed a step."""
        return self._launched_at is None

    def launched(self, now: float, size: Size) -> None:
        """Record that participants are being started in the layout `size`."""
        self.size = size
        self._launched_at = now
        self._has_given_up = False
        self._larger_since = math.inf

    def trained(self, now: float, step_s: float) -> None:
        """Measure the launch's duration at its first committed step, without the `step_s` that a usual step takes."""
        if self._launched_at is not None:
            self._launch_s = max(0.0, now - self._launched_at - step_s)
            self._launched_at = None

    def stopped(self, seconds: float) -> None:
        """Record how long a launch has taken to stop, and to bring its checkpoint to safety."""
        self._stop_s = seconds

    def note_room(self, now: float, places: int) -> None:
        """Record when a lack of room begins or ends. `places` counts the participants that fit, with the run's own."""
        for stages in [stages for stages in self._short_since if stages <= places]:
            self._waits.append(now - self._short_since.pop(stages))
        if places < self.size.stages and self.size.stages not in self._short_since:
            self._short_since[self.size.stages] = now
            self._flaps = self._flaps + 1 if now < self._pays_off_at else 0
            self._pays_off_at = -math.inf

    def waited_s(self, now: float) -> float:
        """Return for how long the cluster has lacked room for the stages of the newest launch."""
        return now - self._short_since.get(self.size.stages, now)

    def should_shrink(self, now: float, smaller: Size, repeated_s: float) -> bool:
        """Return whether participants that wait for a lost stage should stop, so that `smaller` is launched.

        `repeated_s` is the time of the steps that it would repeat, and that a newcomer would not.
        """
        # The cost in seconds at speed 1: the launch of `smaller`, the launch back, and the repeated steps.
        # Each second of waiting forgoes `smaller.speed` such seconds, so the quotient is the break-even wait.
        cost_s = 2 * self.relaunch_s + repeated_s * self.size.speed
        self._has_given_up = self._has_waited_enough(now, cost_s / smaller.speed)
        return self._has_given_up

    def should_launch(self, now: float, smaller: Size) -> bool:
        """Return whether a run without participants should launch `smaller` instead of waiting for more room.

        It needs one launch anyway, so only the later launch back to more stages counts as a cost.
        """
        if self._has_given_up or smaller.stages >= self.size.stages:
            return True
        return self._has_waited_enough(now, self.relaunch_s / smaller.speed)

    def _has_waited_enough(self, now: float, break_even_s: float) -> bool:
        """Whether to stop waiting: at `break_even_s`, unless enough longer waits predict the rest of this one."""
        waited_s = self.waited_s(now)
        remaining_waits = [wait_s - waited_s for wait_s in self._waits if wait_s > waited_s]
        if len(remaining_waits) < MIN_WAITS:
            return waited_s >= break_even_s
        return statistics.median(remaining_waits) > break_even_s or waited_s >= PATIENCE * break_even_s

    def should_grow(self, now: float, best: Size | None, remaining_s: float) -> bool:
        """Return whether a run that trains in fewer stages should save and stop, so that `best` is launched.

        `remaining_s` is the time that its remaining steps would take as it is.
        """
        if best is None or best.speed <= self.size.speed:
            self._larger_since = math.inf
            return False
        self._larger_since = min(self._larger_since, now)
        saved_share = 1 - self.size.speed / best.speed
        payback_s = self.relaunch_s / saved_share
        if not self.has_trained or remaining_s < MIN_PROFIT * payback_s:
            return False
        # Short of the user's layout, further nodes may be about to come, and would cost another change.
        doubts = self._flaps
        if best.stages < self._full_stages:
            doubts += 1
        # The new nodes have to stay for `calm_s` first, which doubles with each further doubt.
        calm_s = min(MAX_CALM_S, payback_s * 2 ** min(doubts - 1, 16)) if doubts else 0.0
        if now - self._larger_since < calm_s:
            return False
        self._pays_off_at = now + payback_s
        return True
