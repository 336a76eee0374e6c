"""Remembers which run of a tracker a training run writes to, in a folder beside those of the reports.

An experiment tracker such as wandb has its own notion of a run, here called the *curves*. A training that is resumed
should continue its curves instead of beginning new ones. So `TrackerSink` stores their id, and how far they are
complete, for the next *start* of that training.
"""

from __future__ import annotations

import contextlib
import hashlib
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import TypeAdapter

from orchestrator.environment.output.files import write_atomic
from orchestrator.telemetry.sinks.figures import Figures


@dataclass
class Curves:
    """One run of a tracker, which all starts of a training run share. It is stored for the next start."""

    id: str = field(default_factory=lambda: secrets.token_hex(8))
    reports: list[str] = field(default_factory=list)
    """Names of the report folders of the starts. Their journals have the steps."""
    complete_before: int = 0
    """The tracker is known to have all steps before this one. It lacks those that a killed start had buffered."""
    complete_files: list[str] = field(default_factory=list)
    """Names of wandb's offline runs that `complete_before` accounts for, which need not be read again."""
    notes: list[Figures] = field(default_factory=list)
    """The newest figures that belong to no trained step, for a tracker that drops them with a repeated step."""


_CURVES_FILE = TypeAdapter(Curves)


def curves_path(output: Path, tracker: str, training: str) -> Path:
    """Return the file with the id of the curves of a training run, which its checkpoint folder or its id names."""
    return output / f".{tracker.lower()}-ids" / digest(training.rstrip("/"))


def digest(text: str) -> str:
    """Return a short name for a text, which does not show it."""
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def read_curves(path: Path) -> Curves | None:
    """Return what is remembered; None if there is nothing, or it is damaged."""
    try:
        id_ = path.read_text()
    except OSError, ValueError:
        return None
    with contextlib.suppress(OSError, ValueError):  # the id alone is enough to continue the curves
        curves = _CURVES_FILE.validate_json(path.with_suffix(".json").read_bytes())
        if curves.id == id_:
            return curves
    return Curves(id_) if id_ else None


def write_curves(path: Path, curves: Curves) -> None:
    """Remember the curves. If that fails, the next start begins new ones."""
    with contextlib.suppress(OSError):
        write_atomic(path.with_suffix(".json"), _CURVES_FILE.dump_json(curves).decode())
        write_atomic(path, curves.id)
