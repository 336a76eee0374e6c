"""Cuts a long text into pieces whose ids, one after the other, are those of the whole text.

The `tokenizers` library needs 200 times the size of a text, and one core. Where a text may be cut depends on the
tokenizer, and many treat the beginning of a text in a way of their own. So each cut is tried: the ids of the text
before it must not change when the text after it follows. The next piece begins with that context, and drops its ids.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from orchestrator.data.errors import DataError

PIECE = 2**15
"""Characters. Shorter pieces spend more on trying cuts, longer ones leave cores idle."""
MAX_PIECE = 4 * 2**20
_CONTEXT = 128
"""Characters on either side of a cut: more than a token has, or a word of WordPiece."""
_TRIES = 16
_BEFORE_SPACE = re.compile(r"(?<=\S)\s")
_BEFORE_OTHER = re.compile(r"(?<=\w)[^\w\s]")

Encode = Callable[[str], list[int]]


class Piece(NamedTuple):
    """A part of a text."""

    text: str
    context: int
    """Number of its first ids that belong to the piece before."""


def pieces(text: str, encode: Encode, size: int = PIECE) -> Iterator[Piece]:
    """Yield at least one piece. Raises DataError if `MAX_PIECE` characters cannot be cut anywhere."""
    start = context = 0
    for near in range(size, len(text) - size // 2, size):
        if found := _cut(text, near, min(near + size // 2, len(text)), encode):
            cut, following = found
            yield Piece(text[start:cut], context)
            start, context = max(0, cut - _CONTEXT), following
        elif near - start > MAX_PIECE:
            raise DataError(
                f"a document has more than {MAX_PIECE:,} characters that the tokenizer takes as one word "
                f"({text[near : near + 20]!r}...), which is the limit; remove it."
            )
    yield Piece(text[start:], context)


def _cut(text: str, start: int, end: int, encode: Encode) -> tuple[int, int] | None:
    """Return a place in this range where a token ends, and the number of ids of the context before it."""
    for pattern in (_BEFORE_SPACE, _BEFORE_OTHER):
        for found in islice(pattern.finditer(text, start, end), _TRIES):
            if (ids := _ids_before(text, found.start(), _CONTEXT, encode)) is not None:
                return found.start(), ids
    # Inside a word, tokens may depend on where it began: digits go in threes, and equal characters in fours or eights.
    for cut in range(start, min(start + _TRIES, end)):
        ids = _ids_before(text, cut, _CONTEXT, encode)
        if ids is not None and all(_ids_before(text, cut, _CONTEXT + more, encode) is not None for more in (1, 2, 3)):
            return cut, ids
    return None


def _ids_before(text: str, cut: int, context: int, encode: Encode) -> int | None:
    """Return the number of ids of the characters before a cut; None if what follows changes them."""
    start = max(0, cut - context)
    before = encode(text[start:cut])
    return len(before) if before and encode(text[start : cut + _CONTEXT])[: len(before)] == before else None
