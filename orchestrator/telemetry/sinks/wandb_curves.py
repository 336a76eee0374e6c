"""What is remembered of a training run's curves in wandb, so that its next start continues and completes them."""

from __future__ import annotations

import contextlib
import hashlib
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import TypeAdapter

from orchestrator.environment.output.files import write_atomic

IDS = ".wandb-ids"
"""A folder beside those of runs. It has wandb's id of the last training run in each checkpoint folder."""


@dataclass
class Curves:
    """One run of wandb, which all starts of a training run share."""

    id: str = field(default_factory=lambda: secrets.token_hex(8))
    reports: list[str] = field(default_factory=list)
    """Names of the report folders of the starts. Their journals have the steps."""
    complete_before: int = 0
    """wandb is known to have all steps before this one. Of later ones, it has lost those that a killed start held."""
    complete_files: list[str] = field(default_factory=list)
    """Names of the offline runs that `complete_before` accounts for, which need not be read again."""


_FILE = TypeAdapter(Curves)


def curves_path(output: Path, training: str) -> Path:
    """Return the file with the id of the curves of a training run, which its checkpoint folder or its id names."""
    return output / IDS / hashlib.sha256(training.rstrip("/").encode()).hexdigest()[:32]


def read_curves(path: Path) -> Curves | None:
    """Return what is remembered; None if there is nothing, or it is damaged."""
    try:
        id_ = path.read_text()
    except (OSError, ValueError):
        return None
    with contextlib.suppress(OSError, ValueError):  # earlier releases have stored only the id
        curves = _FILE.validate_json(path.with_suffix(".json").read_bytes())
        if curves.id == id_:
            return curves
    return Curves(id_) if id_ else None


def write_curves(path: Path, curves: Curves) -> None:
    """Remember the curves. If that fails, the next start begins new ones."""
    with contextlib.suppress(OSError):
        write_atomic(path.with_suffix(".json"), _FILE.dump_json(curves).decode())
        write_atomic(path, curves.id)
