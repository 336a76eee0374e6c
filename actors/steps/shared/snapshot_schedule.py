"""How often a run on a Ray cluster takes the snapshots that are copied to other nodes. Pure.

While no member is lost, snapshots take their share of 2 % of the time. A cheap one is then taken at every step.
After a loss, the time between two is Young's sqrt(2 C M) if that is shorter, where C is the cost of a snapshot and M
the mean time between lost stages (Young 1974; Daly 2006). Snapshots never take more than `LARGEST_SHARE` for that.

A snapshot lasts until each stage's copy has reached its *keepers*, the nodes that store it, and the next one waits for
that. So its cost includes the copies. A user's own interval is obeyed, and only a stage that is about to lose its last
replica adds to it.
"""

from __future__ import annotations

import math
from collections import deque
from statistics import median_low

from actors.steps.shared.known_copies import KnownCopies
from actors.steps.shared.save_costs import (
    ASSUMED_BYTES_PER_S,
    FIRST_SAVE_S,
    TIME_SHARE,
    Save,
    SnapshotCost,
    follows_cost,
    snapshot_is_due,
)
from actors.steps.shared.setup import StepSetup
from sharding.plan.steering import CHECKPOINT_INTERVAL, SNAPSHOT_INTERVAL

LARGEST_SHARE = 0.05
"""The share of the time that snapshots may take, however many nodes are lost."""
ENDING_SHARE = 0.25
"""The share that replaces `LARGEST_SHARE` while a stage has only replicas that leave."""

PRIOR_LOSSES_PER_HOUR = 0.6
"""How often a spot node is taken away in public traces."""
PRIOR_HOURS = 2.0
"""That rate counts as much as this many hours of one member."""
MEMORY_S = 6 * 3600.0
"""Older losses are forgotten, since spot markets change within a day."""
MAX_LOSSES = 1024
GROUP_CHANCE = 0.3
"""The chance that the preemption of one node also takes a given other one."""
MANY_NODES = 4
"""A stage on this many nodes is hardly ever lost. If all are, snapshots are no more frequent than their interval."""

MEASURED_SAVES = 9
"""The cost is the median of this many measurements. For a cheap save, a single one is mostly the noise of a step."""
FIRST_USUAL_STEPS = 3
"""The steps that are timed before the first snapshot is added."""
USUAL_EVERY = 30
"""After this many rounds with a snapshot under way, one goes without. It shows what the others are compared with."""
SLOWEST_BYTES_PER_S = 20e6
"""A snapshot that is not copied at this speed is given up, as when one stage could not write it."""


def young_gap_s(cost_s: float, losses_per_s: float) -> float:
    """Return the time between saves at which their cost and the repeated work add up to the least."""
    return math.sqrt(2 * cost_s / losses_per_s)


class SnapshotSchedule(SnapshotCost):
    """Measures snapshots with their copies, and counts lost members. Every member does, since any may lead next."""

    def __init__(self, now: float) -> None:
        super().__init__()
        self._began_at = now
        self._now = now
        self._copies = KnownCopies()
        self._losses: deque[float] = deque(maxlen=MAX_LOSSES)
        """When members were lost."""
        self._costs: deque[float] = deque(maxlen=MEASURED_SAVES)
        self._rounds_with_saves = 0

    # Measuring

    def begin(self, now: float, commit: int = -1) -> None:
        """Start measuring a snapshot. If there is one at every step, the one before is measured by a single round."""
        save = self._save
        if save is not None and save.ended_at is not None and save.rounds:
            self._measure(save, save.ended_at - save.began_at)
        super().begin(now, commit)

    def add_round(self, seconds: float, steps: int, *, has_validated: bool) -> None:
        """Count a round of this many steps."""
        self._rounds_with_saves = 0 if self._save is None else self._rounds_with_saves + 1
        super().add_round(seconds, steps, has_validated=has_validated)

    def _measure(self, save: Save, duration_s: float) -> None:
        if math.isfinite(save.delay_s) or not self._costs:
            super()._measure(save, duration_s)
            self._costs.append(self.seconds or 0.0)
            self.seconds = median_low(self._costs)

    def copies_changed(self, now: float, copies: KnownCopies) -> None:
        """Take the new state of the copies, and end the snapshot under way if it has reached all its keepers."""
        self._copies = copies
        if self._save is not None and copies.safe_commit >= self._save.commit:
            self.end(now)

    def members_changed(self, now: float, lost: int) -> None:
        """Count the members that were `lost` while unreachable, and forget the usual step times, which now differ."""
        self._losses.extend([now] * lost)
        self._usual_s.clear()
        if self._save is not None:
            self._save.delay_s = math.inf

    # Choosing

    def is_wanted(self, setup: StepSetup, now: float, commit: int) -> bool:
        """Whether the commit that a leader proposes gets a snapshot.

        A snapshot that the user's own interval asks for is always taken. Any other waits for the one under way. If all
        replicas of a stage are leaving, snapshots then take up to `ENDING_SHARE` of the time. Otherwise, a run without
        a user's interval takes one after `gap_s`, if the default interval is due or `_may_add` allows an earlier one.
        """
        self._now = now
        is_due = snapshot_is_due(setup, commit)
        follows = follows_cost(setup, SNAPSHOT_INTERVAL)
        if is_due and not follows:
            return True
        if self._is_under_way(setup, now):
            return False
        waited_s = now - self.since
        if self._copies.has_ending_stage and self._copies.nodes > 1:
            return waited_s >= self._cost_s(setup) / ENDING_SHARE
        return follows and waited_s >= self.gap_s(setup) and (is_due or self._may_add())

    def _is_under_way(self, setup: StepSetup, now: float) -> bool:
        limit_s = setup.min_timeout_s + max(setup.stage_bytes, default=0) / SLOWEST_BYTES_PER_S
        return self.is_writing and now < self.since + limit_s

    def _may_add(self) -> bool:
        """Whether a snapshot before the interval's next one is worth it, and can be measured."""
        copies = self._copies
        if copies.nodes < 2 or min(copies.replica_nodes, default=0) >= MANY_NODES:
            return False
        if not self._costs:
            return sum(map(len, self._usual_s.values())) >= FIRST_USUAL_STEPS or self._save is not None
        return self._rounds_with_saves < USUAL_EVERY

    def _cost_s(self, setup: StepSetup) -> float:
        save = self._save
        busy_s = 0.0  # of a save that has just ended, and is not measured yet
        if save is not None and save.ended_at is not None:
            busy_s = self._busy_share * (save.ended_at - save.began_at)
        assumed_s = min(max(setup.stage_bytes, default=0) / ASSUMED_BYTES_PER_S, FIRST_SAVE_S * self._share(setup))
        return max(busy_s, assumed_s if self.seconds is None else self.seconds)

    def _share(self, setup: StepSetup) -> float:
        """Return the snapshots' time share. They also get that of checkpoints, unless those follow their cost."""
        shares_time = setup.checkpoint_interval > 0 and follows_cost(setup, CHECKPOINT_INTERVAL)
        return TIME_SHARE if shares_time or self._copies.nodes < 2 else 2 * TIME_SHARE

    def gap_s(self, setup: StepSetup) -> float:
        """Return the least time from one snapshot to the next."""
        cost_s = self._cost_s(setup)
        calm_s = cost_s / self._share(setup)
        losses = sum(at > self._now - MEMORY_S for at in self._losses)
        if not losses or not self._copies.replica_nodes:
            return calm_s
        return min(calm_s, max(cost_s / LARGEST_SHARE, young_gap_s(cost_s, self._stage_losses_per_s(losses))))

    def _stage_losses_per_s(self, losses: int) -> float:
        """Estimate how often some stage loses all its nodes at once, from the recent losses of members.

        A member's rate is the observed one, smoothed with a prior. A stage on n nodes is lost if the loss of one node
        takes the other n - 1 with it, each with `GROUP_CHANCE`.
        """
        nodes = [max(1, count) for count in self._copies.replica_nodes]
        member_hours = sum(nodes) * min(MEMORY_S, self._now - self._began_at) / 3600
        per_hour = (losses + PRIOR_LOSSES_PER_HOUR * PRIOR_HOURS) / (member_hours + PRIOR_HOURS)
        return per_hour / 3600 * sum(GROUP_CHANCE ** (count - 1) for count in nodes)
