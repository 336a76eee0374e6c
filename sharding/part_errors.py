"""Lets a pass go on after a user's part, such as a custom block or loss, has raised an exception.

If one rank left a pass early, the others would wait for it in their collective calls. So where NaN can stand for a
part's result, the caller of the part notes the exception, and the shard reports it when the pass has ended.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

_ENDS_RECOMPUTATION = "_StopRecomputationError"
"""torch's activation checkpointing raises it through a part, once it has what it needs."""


@dataclass
class NotedError:
    """Holds the first exception that a user's part has raised in a pass."""

    allows_blocks: bool
    """Whether a block may be left early, too. That needs a block without collective calls."""
    error: Exception | None = None


_noted: ContextVar[NotedError | None] = ContextVar("noted_error", default=None)


@contextmanager
def noting_errors(*, allows_blocks: bool) -> Iterator[NotedError]:
    """Collect exceptions of parts in this thread. The yielded object gets the first one that is noted."""
    noted = NotedError(allows_blocks)
    token = _noted.set(noted)
    try:
        yield noted
    finally:
        _noted.reset(token)


def note_error(error: Exception, *, in_block: bool = False) -> bool:
    """Note an exception that is being handled. If this returns False, nobody will report it, so raise it again."""
    noted = _noted.get()
    if noted is None or (in_block and not noted.allows_blocks) or type(error).__name__ == _ENDS_RECOMPUTATION:
        return False
    noted.error = noted.error or error
    return True
