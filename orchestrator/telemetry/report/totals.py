"""Computes the totals of a run: steps, tokens, time and bytes.

A short run's totals are summed from the steps of its report. A long run's report keeps only some steps (it is
*thinned*), so `StepSums` keeps running sums of all. A step that a rollback undoes is subtracted from them again.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from typing import Any, NamedTuple

from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import finite


def validates_only(record: CommitRecord) -> bool:
    """Whether this is the closing record, which trained nothing and only validates the final parameters."""
    return record.loss is None and record.tokens == 0


class StepFigures(NamedTuple):
    """What a step adds to the totals, and enough of the rest to tell it from another record of the same commit."""

    era: int
    trains: bool
    loss: float | None
    validation_loss: float | None
    tokens: int
    seconds: float
    averaging_bytes: int
    control_bytes: int
    boundary_bytes: dict[str, int]
    microbatches: dict[str, int]
    """Participant -> the number of its microbatches."""
    dropped_tokens: int = 0
    codec_learned_at: int | None = None
    """The step, if the codecs have learned with it."""
    direct_bytes: int = 0

    @classmethod
    def of(cls, record: CommitRecord) -> StepFigures:
        """Return the figures of a record."""
        return cls(
            record.era,
            not validates_only(record),
            finite(record.loss),
            record.validation_loss,
            record.tokens,
            finite(record.seconds) or 0.0,
            record.averaging_bytes,
            record.control_bytes,
            {str(boundary): sent for boundary, sent in sorted(record.boundary_bytes.items())},
            {name: len(indices) for name, indices in sorted(record.counted.items())},
            record.dropped_tokens,
            record.step if record.codec_learned else None,
            record.direct_bytes,
        )


class StepSums:
    """Sums over the trained steps. They are exact, so that taking a step away again leaves no trace."""

    def __init__(self) -> None:
        self.steps = self.tokens = self.averaging_bytes = self.control_bytes = 0
        self.dropped_tokens = 0
        self.direct_bytes = 0
        self.codec_steps: set[int] = set()
        """The steps with which the codecs have learned, in flowing rounds."""
        self.seconds = Fraction()
        self.boundary_bytes: Counter[str] = Counter()
        self.microbatches: Counter[str] = Counter()

    @property
    def duration_s(self) -> float:
        """`seconds` as a float."""
        return _representable(self.seconds)

    def add(self, figures: StepFigures, sign: int = 1) -> None:
        """Add a step, or take it away with the sign -1."""
        if not figures.trains:
            return
        self.steps += sign
        self.tokens += sign * figures.tokens
        self.dropped_tokens += sign * figures.dropped_tokens
        if figures.codec_learned_at is not None:
            (self.codec_steps.add if sign > 0 else self.codec_steps.discard)(figures.codec_learned_at)
        self.seconds += sign * Fraction(figures.seconds)
        self.averaging_bytes += sign * figures.averaging_bytes
        self.control_bytes += sign * figures.control_bytes
        self.direct_bytes += sign * figures.direct_bytes
        for sums, parts in ((self.boundary_bytes, figures.boundary_bytes), (self.microbatches, figures.microbatches)):
            for name, part in parts.items():
                sums[name] += sign * part

    @classmethod
    def of(cls, steps: Sequence[dict[str, Any]]) -> StepSums:
        """Return the sums over `steps` of a report."""
        sums = cls()
        sums.steps = len(steps)
        sums.seconds = Fraction(_representable(_durations(steps)))
        sums.tokens = sum(step["tokens"] for step in steps)
        sums.dropped_tokens = sum(step.get("dropped_tokens", 0) for step in steps)
        sums.codec_steps = {step["step"] for step in steps if step.get("codec_learned")}
        sums.averaging_bytes = sum(step["averaging_bytes"] for step in steps)
        sums.control_bytes = sum(step["control_bytes"] for step in steps)
        sums.direct_bytes = sum(step.get("direct_bytes", 0) for step in steps)
        sums.boundary_bytes.update(boundary_totals(steps))
        for step in steps:
            sums.microbatches.update({name: len(indices) for name, indices in step["counted"].items()})
        return sums


def totals(
    steps: Sequence[dict[str, Any]], validation: Sequence[dict[str, Any]], sums: StepSums | None = None
) -> dict[str, Any]:
    """Return the `totals` of a report from its steps and validation points. If they are thinned, `sums` are of all."""
    sums = sums or StepSums.of(steps)
    seconds = max(wall_seconds(steps), sums.duration_s)
    # Unary plus drops a Counter's entries that rollbacks have brought back to zero.
    boundaries = {*(+sums.boundary_bytes), *boundary_totals(steps)}
    return {
        "steps": sums.steps,
        "tokens": sums.tokens,
        **({"dropped_tokens": sums.dropped_tokens} if sums.dropped_tokens else {}),
        **({"codec_learned_at": max(sums.codec_steps)} if sums.codec_steps else {}),
        "seconds": seconds,
        "tokens_per_s": sums.tokens / seconds if seconds > 0 else None,
        "boundary_bytes": sums.boundary_bytes.total(),
        "boundary_bytes_by_boundary": {
            boundary: sums.boundary_bytes[boundary] for boundary in sorted(boundaries, key=int)
        },
        "averaging_bytes": sums.averaging_bytes,
        "control_bytes": sums.control_bytes,
        **({"direct_bytes": sums.direct_bytes} if sums.direct_bytes else {}),
        "microbatches_by_participant": dict(sorted((+sums.microbatches).items())),
        "final_loss": _last(steps),
        "final_validation_loss": _last(validation),
    }


def _representable(seconds: float | Fraction) -> float:
    """Clamp seconds to what a float can hold, and to at least 0. A leader that lies can name any duration."""
    return float(max(0, min(seconds, sys.float_info.max)))


def _durations(steps: Sequence[dict[str, Any]]) -> float:
    return sum(finite(step["seconds"]) or 0.0 for step in steps)


def wall_seconds(steps: Sequence[dict[str, Any]]) -> float:
    """Return the seconds from the start of the first step to the end of the last, pauses included.

    Records that arrive late, all at once, would make this too short, so it is at least the sum of the steps' durations.
    """
    if not steps:
        return 0.0
    first = min(steps, key=lambda step: step["time"])
    last = max(step["time"] for step in steps)
    span = last - first["time"] + (finite(first["seconds"]) or 0.0)
    return float(max(_durations(steps), span))


def boundary_totals(steps: Sequence[dict[str, Any]]) -> dict[str, int]:
    """Return the bytes over each boundary in all steps, by the boundary's number as text."""
    sums: Counter[int] = Counter()
    for step in steps:
        for boundary, sent in step["boundary_bytes_by_boundary"].items():
            sums[int(boundary)] += sent
    return {str(boundary): sums[boundary] for boundary in sorted(sums)}


def _last(points: Sequence[dict[str, Any]]) -> float | None:
    """Return the loss of the last point; None if it is missing or not finite, never an older one."""
    return finite(points[-1]["loss"]) if points else None
