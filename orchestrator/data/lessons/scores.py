"""The three scores of a lesson, in words for people, and whether they let a version take over. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

MAX_FORGOTTEN = 0.25
"""The most that may be forgotten, in nats per token: about one wrong answer among three short ones."""
MAX_DRIFT = 0.5
"""The KL divergence, in nats per token. Models up to here have answered sensibly, and those above 1 have not."""
SMALL_DRIFT = 0.3
FIGURES = ("new_loss", "earlier_loss", "drift")


@dataclass(frozen=True)
class Scores:
    """The losses of a lesson's sets before and after fine-tuning, in nats per token. A set without rows has 0."""

    new_before: float
    new: float
    earlier_before: float
    earlier: float
    drift: float
    """The KL divergence from the base model, on ordinary conversations that were not trained on."""
    forgotten: float
    """How far the loss on earlier rows has risen since the ancestor that knew them best. So small losses add up."""

    @staticmethod
    def of(before: Sequence[float], after: Sequence[float], parent: Scores | None = None) -> Scores | None:
        """Return those of two validations with these `set_losses`; None unless both have them."""
        if not (before and after):
            return None
        new_before, earlier_before, _ = map(_bounded, before)
        new, earlier, drift = map(_bounded, after)
        forgotten = max(0.0, (parent.forgotten if parent else 0.0) + earlier - earlier_before)
        return Scores(new_before, new, earlier_before, earlier, drift, forgotten)

    @property
    def problem(self) -> str:
        """Why this model should not take the place of the one before it; empty if it may."""
        if self.drift > MAX_DRIFT:
            return "its ordinary answers have moved too far from the base model's"
        if self.forgotten > MAX_FORGOTTEN:
            return "it has forgotten too much of what earlier versions knew"
        return "it knows the new answers less well than before" if self.new > self.new_before + MAX_FORGOTTEN else ""

    @property
    def certainty(self) -> str:
        """How sure the model is of the new answers, as a percentage."""
        return _sure(self.new)

    def lines(self) -> list[str]:
        """Return a sentence for each score. A percentage is the geometric mean of the tokens' probabilities."""
        lines = [f"New answers: it is {_sure(self.new)} sure of their words, and was {_sure(self.new_before)}."]
        if self.earlier or self.earlier_before:
            lines.append(f"Earlier answers: it is {_sure(self.earlier)} sure, and was {_sure(self.earlier_before)}.")
        if self.drift:
            how = "close to" if self.drift <= SMALL_DRIFT else "not far from" if self.drift <= MAX_DRIFT else "far from"
            lines.append(
                f"Ordinary answers: {how} the base model's (drift {self.drift:.2f}; the limit is {MAX_DRIFT})."
            )
        return lines


def set_figures(set_losses: Sequence[float]) -> dict[str, float]:
    """Return the `set_losses` of a validation by the names that reports have."""
    return dict(zip(FIGURES, map(_bounded, set_losses), strict=False))


def reported_scores(validations: Sequence[Mapping[str, Any]]) -> Scores | None:
    """Return the scores in the `validation` of a report; None unless it has two validations of a lesson."""
    found = [[one[name] for name in FIGURES] for one in validations if FIGURES[0] in one]
    return Scores.of(found[0], found[-1]) if len(found) > 1 else None


def _bounded(loss: float) -> float:
    """JSON has no infinite numbers, and a diverged model must fail every bound."""
    return min(max(loss, 0.0), 100.0) if math.isfinite(loss) else 100.0


def _sure(loss: float) -> str:
    return f"{100 * math.exp(-loss):.0f} %"
