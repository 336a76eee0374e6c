"""The last events of a world. They are kept as tuples, and turned into text only when a test fails."""

from __future__ import annotations

from collections import deque
from typing import Any


class Trace:
    """A ring buffer of (seconds, node, event)."""

    def __init__(self, lines: int = 400) -> None:
        self._lines: deque[tuple[float, str, Any]] = deque(maxlen=lines)

    def add(self, now: float, node: str, what: Any) -> None:
        """Add a line."""
        self._lines.append((now, node, what))

    def text(self) -> str:
        """All lines, oldest first."""
        return "\n".join(f"{now:9.3f} {node:6} {_short(what)}" for now, node, what in self._lines)


def _short(what: Any) -> str:
    if isinstance(what, tuple):
        return " ".join(map(str, what))
    return str(what)


class Violation(AssertionError):  # noqa: N818  (the usual name)
    """An invariant broke. The message has the seed, the invariant, and the trace."""

    def __init__(self, seed: int, what: str, trace: Trace) -> None:
        super().__init__(f"seed {seed}: {what}\n{trace.text()}\nseed {seed}: {what}")
        self.seed = seed
        self.what = what
