"""Tells dropout which of the model's attention heads this rank computes, so that it draws their masks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_own_heads: ContextVar[range | None] = ContextVar("own_heads", default=None)


@contextmanager
def own_heads(heads: range) -> Iterator[None]:
    """Declare that attention computes these heads inside this context. A nested range counts within the outer one."""
    outer = _own_heads.get()
    with _own_heads.set(heads if outer is None else outer[heads.start : heads.stop]):
        yield


def first_own_head() -> int | None:
    """Return the number of this rank's first head among all of the model; None if it has all of them."""
    heads = _own_heads.get()
    return heads.start if heads else None
