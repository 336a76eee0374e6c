"""Estimates the speed of a run while it trains, without its pauses.

A step that has waited through a night says nothing about the next one. So a step that took far longer than the median
counts as if it had taken the median. The report and the progress display use `Pace` for tokens per second and the time
left.

For example, if steps take 1 s, one of 8 hours is a *pause*, and counts as 1 s throughout. One of 30 s is a *break*: it
counts as 1 s for the speed and the time left, but in full for the time of training.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import finite

RECENT = 20
"""The number of decisions over which the speed is measured. A round of local steps is one decision."""

# A decision includes a pause if it took this many times as long as usual, and also this much longer.
PAUSE_FACTOR = 4.0
PAUSE_S = 60.0
# The same for a shorter break, such as a member's restart. It is left out of the recent speed, but not of the totals.
BREAK_FACTOR = 20.0
BREAK_S = 10.0


class Decided(NamedTuple):
    """The steps of one decision."""

    first: tuple[int, int]
    """Era and number of its first step."""
    steps: int
    tokens: int
    step_s: float


class Pace:
    """Takes the steps in order. `_recent` is replaced and never changed, so that the display's thread can read it."""

    def __init__(self) -> None:
        self._recent: list[Decided] = []
        self._earlier_steps = 0
        """The steps that have dropped out of `_recent`. `_earlier_s` is their time without pauses."""
        self._earlier_s = 0.0
        self._has_paused = False

    def add(self, record: CommitRecord) -> bool:
        """Take a step, and return whether it includes a pause. A step that is older than the last one is ignored."""
        first, end = record.round or (record.step, record.step + 1)
        steps = end - first
        recent = self._recent
        new = Decided((record.era, first), steps, steps * record.tokens, max(0.0, finite(record.seconds) or 0.0))
        if record.tokens and (not recent or new.first > recent[-1].first):
            if len(recent) == RECENT:
                self._earlier_steps += recent[0].steps
                self._earlier_s += recent[0].steps * _unpaused_s(recent[0], recent)
            self._recent = [*recent[1 - RECENT :], new]
        if not recent:
            return False
        is_paused = _unpaused_s(new, recent) < new.step_s
        self._has_paused |= is_paused or _unpaused_s(recent[0], self._recent) < recent[0].step_s
        return is_paused

    def _measured(self) -> tuple[int, int, float]:
        """Return steps, tokens and seconds, without the first decision: it includes the time to build the stages."""
        recent = self._recent
        # The first decision counts only while there is no other. With earlier steps, it has left `recent` already.
        counted = recent if self._earlier_steps else recent[1:] or recent
        seconds = sum(
            decided.steps * min(_unpaused_s(decided, recent), _unbroken_s(decided, counted)) for decided in counted
        )
        return sum(decided.steps for decided in counted), sum(decided.tokens for decided in counted), seconds

    @property
    def tokens_per_s(self) -> float | None:
        """The recent speed; None before the first step."""
        _, tokens, seconds = self._measured()
        return tokens / seconds if seconds > 0 else None

    def seconds_for(self, steps: int) -> float | None:
        """Return how long this many further steps take; None until the second step, as the first includes the start."""
        if steps > 0 and sum(decided.steps for decided in self._recent) < 2:
            return None
        measured, _, seconds = self._measured()
        return max(steps, 0) * seconds / measured if measured else None

    def without_pauses(self, steps: int, seconds: float) -> float:
        """Return the time of training, given the number of all steps so far and the sum of their durations."""
        recent = self._recent
        if not self._has_paused:
            return seconds
        measured_s = self._earlier_s + sum(decided.steps * _unpaused_s(decided, recent) for decided in recent)
        return steps * measured_s / (self._earlier_steps + sum(decided.steps for decided in recent))


def _unpaused_s(decided: Decided, recent: Sequence[Decided]) -> float:
    """Return the seconds per step of a decision, or the median if the decision includes a pause."""
    usual = statistics.median_low(other.step_s for other in recent)
    is_paused = decided.step_s > PAUSE_FACTOR * usual and decided.steps * (decided.step_s - usual) > PAUSE_S
    return usual if is_paused else decided.step_s


def _unbroken_s(decided: Decided, counted: Sequence[Decided]) -> float:
    """Return the seconds per step of a decision, or the median if the decision includes a shorter break."""
    usual = statistics.median_low(other.step_s for other in counted)
    has_break = decided.step_s > BREAK_FACTOR * usual > 0 and decided.steps * (decided.step_s - usual) > BREAK_S
    return usual if has_break else decided.step_s
