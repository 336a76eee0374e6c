"""Cuts a long text into pieces whose ids, one after the other, are those of the whole text.

The `tokenizers` library needs 200 times the size of a text, and one core. Where a text may be cut depends on the
tokenizer, and many treat the beginning of a text in a way of their own. So each cut is tried: the ids of the text
before it must not change when the text after it follows. The next piece begins with that context, and drops its ids.

    text       | ............ context | ....................... |
    piece 0    | ............ context |
    piece 1                 | context   ....................... |     `Piece.context` counts the ids to drop
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from orchestrator.data.errors import DataError

PIECE = 2**15
"""The length of a piece, in characters. Shorter pieces spend more on trying cuts, longer ones leave cores idle."""
MAX_PIECE = 4 * 2**20
_CONTEXT = 128
"""Characters on either side of a cut: more than a token has, or a word of WordPiece."""
_TRIES = 16
_BEFORE_SPACE = re.compile(r"(?<=\S)\s")
_BEFORE_PUNCTUATION = re.compile(r"(?<=\w)[^\w\s]")
_BEFORE_CHANGE = re.compile(r"(?<=(\S))(?!\1)\D")

Encode = Callable[[str], list[int]]


class Piece(NamedTuple):
    """A part of a text."""

    text: str
    context: int
    """Number of its first ids that belong to the piece before."""


def pieces(text: str, encode: Encode, word_ends: str | None = None, size: int = PIECE) -> Iterator[Piece]:
    """Yield at least one piece. Raises DataError if `MAX_PIECE` characters cannot be cut anywhere.

    With `word_ends`, a text is cut only before these characters, unless `MAX_PIECE` characters have none.
    """
    start = context = 0
    for near in range(size, len(text) - size // 2, size):
        is_long = near - start > MAX_PIECE
        if cut_and_context := _cut(text, near, near + size // 2, encode, None if is_long else word_ends):
            cut, following = cut_and_context
            yield Piece(text[start:cut], context)
            start = max(0, cut - _CONTEXT)
            context = following
        elif is_long:
            raise DataError(
                f"a document has more than {MAX_PIECE:,} characters that the tokenizer takes as one word "
                f"({text[near : near + 20]!r}...), which is the limit; remove it."
            )
    yield Piece(text[start:], context)


def _cut(text: str, start: int, end: int, encode: Encode, word_ends: str | None) -> tuple[int, int] | None:
    """Return a place in this range where a token ends, and the number of ids of the context before it."""
    spaces = (space.start() for space in _BEFORE_SPACE.finditer(text, start, end))
    for cut in islice((cut for cut in spaces if word_ends is None or text[cut] in word_ends), _TRIES):
        if halves := _halves(text, cut, _CONTEXT, encode):
            return cut, len(halves[0])
    if word_ends is not None:
        return None
    # Inside a word, tokens may depend on where it began: digits go in threes, and equal characters in fours or eights.
    # So the ids after the cut must also be the same with one to three more characters of context.
    for pattern in (_BEFORE_PUNCTUATION, _BEFORE_CHANGE):
        for cut in (match.start() for match in islice(pattern.finditer(text, start, end), _TRIES)):
            halves = _halves(text, cut, _CONTEXT, encode)
            others = (_halves(text, cut, _CONTEXT + more, encode) for more in (1, 2, 3))
            if halves and all(other and other[1] == halves[1] for other in others):
                return cut, len(halves[0])
    return None


def _halves(text: str, cut: int, context: int, encode: Encode) -> tuple[list[int], list[int]] | None:
    """Return the ids before and after a cut; None if what follows changes those before."""
    start = max(0, cut - context)
    before = encode(text[start:cut])
    both = encode(text[start : cut + _CONTEXT])
    return (before, both[len(before) :]) if before and both[: len(before)] == before else None
