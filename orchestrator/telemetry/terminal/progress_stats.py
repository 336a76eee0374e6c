"""Progress, speed and remaining time, computed from commit records.

Both progress displays keep a `ProgressStats`. With local steps, a step is *complete* before its round is committed, so
its loss is kept in `uncommitted` and shown early.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from actors.interface.status import Event, ParticipantStatus
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.padding import padding_after, padding_remark
from orchestrator.telemetry.format.text import count, duration, loss, margins
from orchestrator.telemetry.profile.run_profile import RunProfile
from orchestrator.telemetry.report.pace import Pace
from orchestrator.telemetry.report.report import Report

MAX_LOSSES = 1000
"""Beyond this many losses, every second one is dropped."""


class ProgressStats:
    """Progress of a run. Lists are replaced, not changed, so that the display's thread can read them.

    Args:
        steps: the total number of steps; 0 if it is unknown.
        codec: the section of the run config, for advice.
        clock: in seconds.
    """

    def __init__(
        self, steps: int, codec: Mapping[str, Any] | None = None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.steps = steps
        self._clock = clock
        self._profile = RunProfile(codec)
        self.last: CommitRecord | None = None
        self.validation: float | None = None
        self._validated_commit = 0
        self.margins = ""
        """The margin and the accuracy of the newest validation, in preference tuning."""
        self.losses: list[float] = []
        """The loss of every `_stride`-th step."""
        self.uncommitted: dict[int, float] = {}
        """Step -> loss, of complete steps in the round under way."""
        self._stride = 1
        self._pace = Pace()
        self._count = 0
        """Steps of this run that this site has seen."""
        self.pauses_count = True
        """Whether the summary has the time of pauses. In a club they are nights, which say nothing about speed."""
        self._tokens = 0
        self._dropped_tokens = 0
        self._padding_share = 0.0
        self._seconds = 0.0
        self._began = self._ended = 0.0
        """Start of the first step, and end of the last."""

    def add(self, record: CommitRecord) -> None:
        """Take a committed step. One that is older than the last is ignored."""
        if self.last is not None and (record.era, record.step) < (self.last.era, self.last.step):
            return
        if record.validation_loss is not None:
            self.validation = record.validation_loss
            self._validated_commit = record.step
            self.margins = margins(record.validation_tally.figures(), ", ")
        if record.loss is None and record.tokens == 0:
            return
        self.last = record
        later = range(record.commit, record.round[1] if record.round is not None else 0)
        self.uncommitted = {step: loss for step, loss in self.uncommitted.items() if step in later}
        # `add` returns True for a step with a pause, which would distort the profile.
        if not self._pace.add(record):
            self._profile.add(record)
        if record.loss is not None and self._count % self._stride == 0:
            self.losses = [*self.losses, record.loss]
            if len(self.losses) > MAX_LOSSES:
                self.losses = self.losses[::2]
                self._stride = 2 * self._stride
        self._ended = self._clock()
        if self._count == 0:
            self._began = self._ended - record.seconds
        self._count += 1
        self._tokens += record.tokens
        self._dropped_tokens += record.dropped_tokens
        self._seconds += record.seconds

    def go_on(self, report: Report) -> None:
        """Take over the steps of a report, which has those of earlier processes and those that this site has missed."""
        self.pauses_count = report.absences.counts_pauses
        self._padding_share = report.padding_share
        records = report.records()
        sums = report.sums
        if not (trained := [record for record in records if record.tokens]):
            return
        if self.last is None:
            self._began = self._ended = self._clock()
        self.last = trained[-1]
        self._pace = copy.copy(report.pace)
        self.uncommitted = {step: loss for step, loss in self.uncommitted.items() if step > trained[-1].step}
        self.losses = [record.loss for record in trained if record.loss is not None]
        self._stride = max(1, sums.steps // len(trained))
        validated = next((record for record in records[::-1] if record.validation_loss is not None), None)
        self.validation = validated.validation_loss if validated else None
        self._validated_commit = validated.step if validated else 0
        self._count = sums.steps
        self._tokens = sums.tokens
        self._dropped_tokens = sums.dropped_tokens
        self._seconds = sums.duration_s

    def add_round(self, losses: Mapping[int, float]) -> list[int]:
        """Take the complete steps of the round under way, if it follows on the last commit; return the new ones."""
        if not losses or (self.last is not None and min(losses) != self.committed_steps):
            return []
        known = self.uncommitted
        self.uncommitted = {**self.uncommitted, **losses}
        return [step for step in losses if step not in known]

    def add_event(self, event: Event) -> None:
        """Take an event; some of them show the bottleneck."""
        self._profile.add_event(event)
        self._padding_share = padding_after(event, self._padding_share)

    def set_participants(self, participants: Iterable[ParticipantStatus]) -> None:
        """Take the participants, for advice."""
        self._profile.set_participants(participants)

    @property
    def committed_steps(self) -> int:
        """Number of committed steps."""
        return 0 if self.last is None else self.last.step + 1

    @property
    def complete_steps(self) -> int:
        """Number of committed steps, plus the complete steps of the round under way."""
        return max(self.uncommitted, default=self.committed_steps - 1) + 1

    @property
    def loss(self) -> float | None:
        """The loss of the newest complete step, or None before the first."""
        if uncommitted := self.uncommitted:
            return uncommitted[max(uncommitted)]
        return None if self.last is None else self.last.loss

    @property
    def tokens_per_s(self) -> float | None:
        """Speed over the recent steps; None before the first."""
        return self._pace.tokens_per_s

    @property
    def remaining_s(self) -> float | None:
        """Remaining seconds at that speed; None if the speed or the number of steps is unknown."""
        return self._pace.seconds_for(self.steps - self.complete_steps) if self.steps > 0 else None

    def sampled_losses(self, max_points: int = 400) -> list[float]:
        """Return the losses of the whole run, reduced to about `max_points` evenly spaced ones."""
        losses = [*self.losses, *list(self.uncommitted.values())[:: self._stride]]
        return losses[:: max(1, len(losses) // max_points)]

    def summary(self, outcome: str, failure: str, *, is_plain: bool = False) -> list[str]:
        """Return the last lines of a display. If it `is_plain`, only the report names the bottleneck."""
        lines = []
        if self.last is not None:
            seconds = max(self._seconds, self._ended - self._began)  # with pauses, as in the report
            if not self.pauses_count:
                seconds = self._pace.without_pauses(self._count, self._seconds)
            speed = count(self._tokens / seconds) if seconds > 0 else "–"
            steps = f"{self.committed_steps}/{self.steps}" if self.steps else f"{self.committed_steps}"
            took = duration(seconds) if self.pauses_count else f"{duration(seconds)} of training"
            padding = padding_remark(self._tokens, self._padding_share)
            lines.append(f"{steps} steps, {count(self._tokens)} tokens in {took}, {speed} tokens/s{padding}")
            if self._dropped_tokens:
                share = self._dropped_tokens / (self._tokens + self._dropped_tokens)
                lines.append(f"{count(self._dropped_tokens)} more tokens were dropped, {share:.1%} of those planned")
            is_old = self.validation is not None and self._validated_commit < self.last.step
            when = f" (of step {self._validated_commit})" if is_old else ""
            lines.append(f"loss {loss(self.last.loss)}, validation {loss(self.validation)}{when}{self.margins}")
        if not is_plain and (bottleneck := self._profile.bottleneck) is not None:
            lines.append(bottleneck.sentence)
        if outcome:
            if failure.startswith(outcome):
                lines.append(failure)
            else:
                lines.append(f"{outcome}: {failure}" if failure else outcome)
        return lines
