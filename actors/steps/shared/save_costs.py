"""Keeps snapshots and checkpoints whose intervals the user has not set within 2 % of a run's time. Pure.

Such a save is due at the multiples of its default interval, so a cheap one is as frequent as ever, and ends a round of
local steps. The leader postpones it while the time since the last one is too short for what that one has cost. The
commit's decision says so, because a snapshot or a part of a checkpoint only helps if all stages have the same commit.

Saves are written beside the training. Their cost is the time by which the steps meanwhile were slower than usual. Steps
wait for all members, so each member measures the same with its own clock, and whoever leads next knows it.

For example, a snapshot that costs 0.9 s is postponed until 0.9 s / `TIME_SHARE` = 100 s after the last one began. Each
save is measured by `SaveCost.begin`, `add_round` for each commit, and `end`. Without local steps, a *round* is one
step.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from dataclasses import dataclass
from statistics import median

from actors.steps.shared.round_lengths import is_due
from actors.steps.shared.setup import StepSetup
from sharding.plan.steering import CHECKPOINT_INTERVAL, SNAPSHOT_INTERVAL
from sharding.train_config import LostStagePolicy

TIME_SHARE = 0.009
"""The share of the time that each of the two kinds may take. The rest of the 2 % is for errors of measurement."""

# A save that slows no step still takes host memory, and a disk or a link. So this share of its duration is its least
# cost. A snapshot is then under way for at most a tenth of the time, and a checkpoint for a quarter.
SNAPSHOT_BUSY_SHARE = 0.09
CHECKPOINT_BUSY_SHARE = 0.036

ASSUMED_BYTES_PER_S = 1e9
"""Until a save is measured, its cost is that of writing the largest stage's memory at this speed."""
FIRST_SAVE_S = 600.0
"""The first save of each kind waits no longer, so that a large run is soon protected and measured."""
SMALL_STATE_BYTES = 1 << 30
"""A run whose stages take no more memory begins with a snapshot. A larger one would spend seconds on it."""
SLOWED_STEPS = 2
"""A save slows at least the step in which it begins, and the next one, whose update has to wait for a copy."""
USUAL_STEPS = 9
"""The usual time of a step is the median of this many without a save."""


def follows_cost(setup: StepSetup, key: str) -> bool:
    """Whether neither the config nor `tessera set` names the interval with this key."""
    steering = setup.steering
    return key in setup.checkpoint.unset and not (steering and key in steering.history_at(setup.steps).values)


def skips_first_snapshot(setup: StepSetup) -> bool:
    """Whether the run begins without a snapshot. A new full fine-tuning needs one: nothing else restores its start."""
    needs_one = setup.model.pretrained_hash and not setup.model.lora_rank and setup.resumed_timeline < 0
    is_large = max(setup.stage_bytes, default=0) > SMALL_STATE_BYTES
    return SNAPSHOT_INTERVAL in setup.checkpoint.unset and is_large and not needs_one


def returns_to_checkpoints(setup: StepSetup) -> bool:
    """Whether a lost stage may be loaded from a checkpoint.

    `train.on_stage_lost` may settle that. Otherwise it is allowed if Tessera, and not the user, has left out snapshots:
    the run must not wait for a snapshot that was never written.
    """
    if setup.train.on_stage_lost in (LostStagePolicy.ROLLBACK, LostStagePolicy.STOP):
        return setup.train.on_stage_lost is LostStagePolicy.ROLLBACK
    return skips_first_snapshot(setup) or (
        SNAPSHOT_INTERVAL in setup.checkpoint.unset and not setup.train.local_snapshot_interval
    )


@dataclass
class Save:
    """A save that is being measured."""

    began_at: float
    commit: int
    ended_at: float | None = None
    rounds: int = 0
    delay_s: float = 0.0
    """By how much its steps were slower than usual; infinite if the usual time of one is not known."""


class SaveCost:
    """Measures the saves of one kind. `busy_share` of a save's duration is its least cost."""

    def __init__(self, busy_share: float) -> None:
        self._busy_share = busy_share
        self._save: Save | None = None
        self._earlier_delay_s = 0.0
        self._usual_s = defaultdict[bool, deque[float]](lambda: deque(maxlen=USUAL_STEPS))
        """The times of recent steps without such a save, by whether they have validated."""
        self.seconds: float | None = None
        """The cost of the newest save that is measured."""
        self.since = math.inf
        """When the last save began, or else when this member saw its first commit."""

    @property
    def is_writing(self) -> bool:
        """Whether the last save has yet to end."""
        return self._save is not None and self._save.ended_at is None

    def begin(self, now: float, commit: int = -1) -> None:
        """Start measuring a save. An earlier one that has not ended by now is not measured."""
        self._save = Save(now, commit)
        self.since = now

    def end(self, now: float) -> None:
        """Note that the save is complete, or has failed."""
        if self._save is not None and self._save.ended_at is None:
            self._save.ended_at = now

    def abandon(self) -> None:
        """Stop measuring a save that will never end."""
        self._save = None

    def add_round(self, seconds: float, steps: int, *, has_validated: bool) -> None:
        """Count a round of this many steps."""
        save = self._save
        if save is None:
            self._usual_s[has_validated].append(seconds / steps)
            return
        usual_s = self._usual_s[has_validated] or self._usual_s[False]  # a validation may then count as a delay
        save.rounds += 1
        if usual_s:
            save.delay_s += seconds - steps * median(usual_s)
        else:
            save.delay_s += math.inf
        if save.ended_at is not None and save.rounds >= SLOWED_STEPS:
            self._measure(save, save.ended_at - save.began_at)
            self._save = None

    def _measure(self, save: Save, duration_s: float) -> None:
        # The cost is the steps' delay, but at most the save's duration here. A longer delay counts only if the last
        # save had it too: then another member's slower disk is the cause, and not an accident.
        known_s = save.delay_s if math.isfinite(save.delay_s) else 0.0
        recurring_s = min(known_s, self._earlier_delay_s)
        self.seconds = max(min(save.delay_s, duration_s), recurring_s, self._busy_share * duration_s)
        self._earlier_delay_s = known_s

    def gap_s(self, setup: StepSetup) -> float:
        """Return the least time from one save to the next."""
        if self.seconds is None:
            return min(FIRST_SAVE_S, max(setup.stage_bytes, default=0) / ASSUMED_BYTES_PER_S / TIME_SHARE)
        return self.seconds / TIME_SHARE

    def is_too_early(self, setup: StepSetup, now: float) -> bool:
        """Whether a save that began now would take more than its share of the time."""
        save = self._save
        busy_s = 0.0  # of a save that has ended during this step, and is not measured yet
        if save is not None and save.ended_at is not None:
            busy_s = self._busy_share * (save.ended_at - save.began_at)
        return now - self.since < max(self.gap_s(setup), busy_s / TIME_SHARE)


def snapshot_is_due(setup: StepSetup, commit: int) -> bool:
    """Whether the interval asks for a snapshot of a commit."""
    return is_due(setup.train.local_snapshot_interval, commit, setup.rounds.length(commit))


class SnapshotCost(SaveCost):
    """Measures snapshots that stay on the disk to which they are written."""

    def __init__(self) -> None:
        super().__init__(SNAPSHOT_BUSY_SHARE)

    def is_wanted(self, setup: StepSetup, now: float, commit: int) -> bool:
        """Whether the commit that a leader proposes gets a snapshot."""
        is_costly = self.is_writing or self.is_too_early(setup, now)
        return snapshot_is_due(setup, commit) and not (is_costly and follows_cost(setup, SNAPSHOT_INTERVAL))


class SaveCosts:
    """The costs of both kinds. `LocalSnapshots` and `CheckpointSaver` say when their saves begin and end."""

    def __init__(self) -> None:
        self.snapshots = SnapshotCost()
        self.checkpoints = SaveCost(CHECKPOINT_BUSY_SHARE)
        self._committed_at: float | None = None

    def committed(self, now: float, steps: int, *, has_validated: bool) -> None:
        """Count a committed round of this many steps. Call it before a save of that commit begins."""
        for cost in (self.snapshots, self.checkpoints):
            cost.since = min(cost.since, now)
            if self._committed_at is not None:
                cost.add_round(now - self._committed_at, steps, has_validated=has_validated)
        self._committed_at = now

    def postpones_checkpoint(self, setup: StepSetup, now: float, commit: int, length: int) -> bool:
        """Whether a leader leaves out the checkpoint after a round of `length` steps. Milestones are always written."""
        first = commit - length + 1
        if not is_due(setup.checkpoint_interval, first, length) or is_due(setup.checkpoint.keep_every_n, first, length):
            return False
        return self.checkpoints.is_too_early(setup, now) and follows_cost(setup, CHECKPOINT_INTERVAL)
