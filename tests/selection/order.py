"""The order in which the files of slow tests run. As many run as there is time for."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence

from tests.selection.subjects import Closeness, Covered

GOLDEN_RATIO = (5**0.5 - 1) / 2
"""Steps of this share of a ring spread evenly over it, however many there are."""
TOUCHED_IN_A_ROW = 3
"""After so many touched files comes one whose turn it is, so that large changes do not starve the others."""


def in_turn(files: Iterable[str], turn: int) -> list[str]:
    """Return the files as a ring that begins at another place in each turn."""
    ring = sorted(files, key=lambda file: hashlib.sha256(file.encode()).digest())  # mixes the folders
    start = int(turn * GOLDEN_RATIO % 1 * len(ring))
    return ring[start:] + ring[:start]


def touched(covered: Mapping[str, Covered], changes: Sequence[set[str]]) -> list[str]:
    """Return the files that cover a change: those of the first change first, and among them the closest."""
    ranks: dict[str, tuple[int, Closeness]] = {}
    for file, subjects in covered.items():
        for age, paths in enumerate(changes):
            if (closeness := subjects.closeness(paths)) is not None:
                ranks[file] = (age, closeness)
                break
    return sorted(ranks, key=ranks.__getitem__)


def running_order(touched_files: Sequence[str], ring: Sequence[str]) -> list[str]:
    """Return each file of the ring once, with the touched ones moved forward."""
    order: list[str] = []
    for number, file_in_turn in enumerate(ring):
        order += touched_files[number * TOUCHED_IN_A_ROW : (number + 1) * TOUCHED_IN_A_ROW]
        order.append(file_in_turn)
    return list(dict.fromkeys(order))
