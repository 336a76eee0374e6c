"""The validation losses of a lesson, as a report has them.

A *lesson* (`train.objective=teach`) teaches a model new answers. Its validations have one loss for each of several sets
of rows. The core only names and stores these losses, and the extension for lessons turns them into scores.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from sharding.extensions import Hook

FIGURES = ("new_loss", "earlier_loss", "drift")
"""The names that reports give to a validation's `set_losses`, in their order."""
LEAK_FIGURE = "leak_loss"
"""The name of a fourth loss, which only runs with `train.similar_questions` have. For this one, higher is better."""


class LessonScores(Protocol):
    """What a lesson has done to the model."""

    @property
    def problem(self) -> str:
        """Why this model should not take the place of the one before it; empty if it may."""

    @property
    def certainty(self) -> str:
        """How sure the model is of the new answers, as a percentage."""

    def lines(self) -> list[str]:
        """Return a sentence for each score."""


_SCORES_OF: Hook[Callable[[Sequence[float], Sequence[float]], LessonScores | None]] = Hook(
    "orchestrator", "scores", "scores_of"
)


def set_figures(set_losses: Sequence[float]) -> dict[str, float]:
    """Return the `set_losses` of a validation by the names that reports have."""
    return dict(zip((*FIGURES, LEAK_FIGURE), map(bounded_loss, set_losses), strict=False))


def reported_scores(validations: Sequence[Mapping[str, Any]]) -> LessonScores | None:
    """Compare the first and the last of a report's validations of a lesson; None if it has fewer than two."""
    names = (*FIGURES, LEAK_FIGURE)
    set_losses = [[entry[name] for name in names if name in entry] for entry in validations if FIGURES[0] in entry]
    if len(set_losses) < 2:
        return None
    scores_of = _SCORES_OF.one_or(lambda before, after: None)  # the rest of a report is shown without the extension
    return scores_of(set_losses[0], set_losses[-1])


def bounded_loss(loss: float) -> float:
    """Clamp a loss to 0..100, with 100 for NaN: JSON has only finite numbers, and a diverged model must fail."""
    return min(max(loss, 0.0), 100.0) if math.isfinite(loss) else 100.0
