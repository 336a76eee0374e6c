"""Completes the versions of a club of release 0.5.0, which did not name their validation sets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from orchestrator.club.formats.versions import Version


def with_validation_sets(versions: Sequence[Version]) -> list[Version]:
    """Give a version without one the set of a child that begins at its last loss, which must be the same set."""
    found = []
    for one in versions:
        same = (other.validation for other in versions if other.parent == one.number and _begins_at(other, one.loss))
        found.append(one if one.validation else replace(one, validation=next(same, "")))
    return found


def _begins_at(version: Version, loss: float | None) -> bool:
    return loss is not None and version.first_loss is not None and abs(version.first_loss - loss) < 1e-4
