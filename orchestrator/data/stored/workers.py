"""Who runs the tasks of `tessera tokenize`: this process, or a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Protocol, TypeVar

T = TypeVar("T")
R = TypeVar("R")


class Workers(Protocol):
    """Runs tasks. A task may be run twice, so it must be idempotent."""

    @property
    def count(self) -> int:
        """The number of tasks that can run at the same time."""

    def run(self, task: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[int, R]]:
        """Yield the number and the result of each item, in any order. Raises what a task raises."""


class ThisProcess:
    """Implements `Workers`, with one task after the other."""

    count = 1

    def run(self, task: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[int, R]]:
        """Yield the number and the result of each item."""
        return enumerate(map(task, items))
