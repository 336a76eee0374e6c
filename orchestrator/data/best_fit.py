"""Packs texts into rows of a fixed length (bin packing), so that `data.packing` leaves little padding."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Sequence


def best_fit(lengths: Sequence[int], room: int) -> list[list[int]]:
    """Return the numbers of the texts in each row, by best-fit decreasing (Ding et al., arXiv 2404.10830)."""
    rows: list[list[int]] = []
    by_space: dict[int, list[list[int]]] = defaultdict(list)
    spaces: list[int] = []  # the amounts of free space that some row has, ascending
    for number in sorted(range(len(lengths)), key=lambda text: -lengths[text]):
        if (place := bisect_left(spaces, lengths[number])) == len(spaces):
            space = room
            row = list[int]()
            rows.append(row)
        else:
            space = spaces[place]
            row = by_space[space].pop()
            if not by_space[space]:
                del spaces[place]
        row.append(number)
        left = space - lengths[number]
        if not by_space[left]:
            insort(spaces, left)
        by_space[left].append(row)
    return rows


def next_fit(lengths: Sequence[int], room: int) -> list[list[int]]:
    """Return the numbers of the texts in each row. They keep their order, which leaves more space unused."""
    rows: list[list[int]] = []
    space = 0
    for number, length in enumerate(lengths):
        if length > space:
            rows.append([])
            space = room
        rows[-1].append(number)
        space -= length
    return rows
