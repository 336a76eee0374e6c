"""Keeps the steps that earlier starts of a run have trained.

A report's *journal* has a line for each step, and a resume begins a new one. `carry_history` first condenses the old
journal into the *history*, so that the report's curves still begin with the first step.

The history is a file of its own, so every writer of the report finds it. It is bounded however long the run lasts.
"""

from __future__ import annotations

import contextlib
import math
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from orchestrator.environment.output.files import Journal, dump, placed_lines, write_atomic

NAME = "history.json"
MAX_POINTS = 1000


@dataclass(frozen=True)
class EarlierStep:
    """One step of an earlier start. The sums include all steps before it, also those that the history leaves out."""

    step: int
    loss: float | None
    validation_loss: float | None
    tokens_per_s: float | None
    steps_so_far: int
    tokens_so_far: int
    seconds_so_far: float


_FILE = TypeAdapter(dict[str, list[EarlierStep]])


def read_history(folder: Path) -> list[EarlierStep]:
    """Return the history in a report's folder. A missing or damaged file has no steps."""
    with contextlib.suppress(OSError, ValueError, KeyError):
        return _FILE.validate_json((folder / NAME).read_bytes())["steps"]
    return []


def carry_history(folder: Path, first_step: int) -> None:
    """Add the last start's journal to the history, before a start that begins with `first_step` replaces it.

    Steps from `first_step` on are trained again, and so are left out. A start from the beginning empties the history.
    Steps that this site has never heard of, as while it was off, leave a gap. Raises OSError.
    """
    journal = _journal_steps(folder) if first_step else {}
    journal_begins = min(journal, default=first_step)
    earlier = read_history(folder)
    if not first_step or not (journal or earlier):
        (folder / NAME).unlink(missing_ok=True)
        return
    points = [point for point in earlier if point.step < min(journal_begins, first_step)]
    for step in sorted(journal):
        if step < first_step:
            points.append(_point_after(points[-1] if points else None, step, *journal[step]))
    write_atomic(folder / NAME, dump({"steps": [asdict(point) for point in _thinned(points)]}))


def _journal_steps(folder: Path) -> dict[int, tuple[Any, Any, int, float]]:
    """Return step -> loss, validation loss, tokens and seconds. After a rollback, the later line of a step counts."""
    steps = {}
    for _, _, line in placed_lines(folder / Journal.NAME):
        with contextlib.suppress(KeyError, TypeError, ValueError):  # a line of another version
            if line["tokens"]:  # the closing record only validates
                losses = line["loss"], line["validation_loss"]
                steps[int(line["step"])] = (*losses, int(line["tokens"]), float(line["seconds"] or 0.0))
    return steps


def _point_after(
    before: EarlierStep | None, step: int, loss: float | None, validation: float | None, tokens: int, seconds: float
) -> EarlierStep:
    speed = tokens / seconds if seconds > 0 else None
    if before is None:
        return EarlierStep(step, loss, validation, speed, 1, tokens, seconds)
    sums = before.steps_so_far + 1, before.tokens_so_far + tokens, before.seconds_so_far + seconds
    return EarlierStep(step, loss, validation, speed, *sums)


def _thinned(points: list[EarlierStep]) -> list[EarlierStep]:
    """Keep the first step of each stretch, its first validation, and the last step, whose sums are the totals."""
    if len(points) <= MAX_POINTS:
        return points
    # Stretches are powers of two, so that a later thinning keeps a subset of this one.
    stretch = 2 ** math.ceil(math.log2(2 * (points[-1].step + 1) / MAX_POINTS))
    kept: dict[tuple[int, bool], EarlierStep] = {}
    for point in points[:-1]:
        kept.setdefault((point.step // stretch, point.validation_loss is not None), point)
    return [*kept.values(), points[-1]]
