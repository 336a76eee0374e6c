"""Lets a snapshot and a checkpoint of a single GPU share the tensors that they copy off it.

Both read one tensor at a time, so that a small machine needs no memory for the whole state. A tensor is kept only
until the other save under way has taken it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from typing import Any


class SharedReads:
    """Stands in for an engine's `named_state`. Its caller holds the engine's lock, also for each next tensor."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._readers: Counter[str] = Counter()
        """For each tensor, the saves that have yet to take it."""
        self._kept: dict[str, tuple[Any, Any]] = {}

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[Any, Any]]:
        """Yield the tensors in `names`, or all, as the engine does."""
        wanted = [tensor.name for tensor in self._engine.state_inventory() if names is None or tensor.name in names]
        self._readers.update(wanted)
        return self._read(wanted)

    def _read(self, wanted: list[str]) -> Iterator[tuple[Any, Any]]:
        unread = set(wanted)
        live = self._engine.named_state(unread)  # it asks the set only when it comes to a tensor
        for name in wanted:
            tensor = self._kept.pop(name, None) or next(live)
            unread.remove(name)
            self._readers[name] -= 1
            if self._readers[name] > 0:
                self._kept[name] = tensor
            yield tensor

    def forget(self) -> None:
        """Call this before the state changes, once the saves under way have taken all their tensors."""
        self._readers.clear()
        self._kept.clear()
