"""A set of whole numbers that are mostly consecutive, such as the steps of a run."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable


class Ranges:
    """A set of integers, stored as ranges. Its memory grows with the gaps between the numbers, not with their count."""

    def __init__(self) -> None:
        self._edges: list[int] = []
        """The half-open ranges in order: `[start, end, start, end, ...]`. A number is in the set if an odd count of
        edges is at or below it."""

    @staticmethod
    def of(ranges: Iterable[tuple[int, int]]) -> Ranges:
        """Rebuild a set from the result of `ranges()`."""
        numbers = Ranges()
        numbers._edges = [edge for first, last in ranges for edge in (first, last + 1)]
        return numbers

    def __contains__(self, number: int) -> bool:
        return bisect_right(self._edges, number) % 2 == 1

    def add(self, number: int) -> None:
        """Add a number."""
        if number not in self:
            self._flip(number)

    def discard(self, number: int) -> None:
        """Remove a number if it is there."""
        if number in self:
            self._flip(number)

    def _flip(self, number: int) -> None:
        """Add a number that is absent, or remove one that is present, by toggling the edges on both of its sides."""
        for edge in (number, number + 1):
            place = bisect_right(self._edges, edge)
            if place and self._edges[place - 1] == edge:
                del self._edges[place - 1]
            else:
                self._edges.insert(place, edge)

    def ranges(self) -> list[tuple[int, int]]:
        """Return the first and the last number of each range."""
        return [(first, end - 1) for first, end in zip(self._edges[::2], self._edges[1::2], strict=True)]

    def gaps(self) -> list[tuple[int, int]]:
        """Return the first and the last number of each gap between two ranges."""
        return [(first, end - 1) for first, end in zip(self._edges[1::2], self._edges[2::2], strict=False)]
