"""Turns token ids into text as they come. A character may be spread over several tokens."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence

INCOMPLETE = "\ufffd"
CONTEXT = 4
"""Tokens of the prompt that are decoded again. Some tokenizers drop the space with which a text begins."""
_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def without_control_codes(text: str) -> str:
    """Return the text without what a terminal would obey, except for line ends and tabs."""
    return _CONTROL.sub("", text)


def text_pieces(
    tokens: Iterable[int], decode: Callable[[Sequence[int]], str], before: Sequence[int] = ()
) -> Iterator[str]:
    """Yield the text of tokens that follow those `before`, in whole characters and without control codes."""
    shown, waiting = list(before[-CONTEXT:]), list[int]()
    for token in tokens:
        waiting.append(token)
        text = decode(shown + waiting)[len(decode(shown)) :]
        if text and not text.endswith(INCOMPLETE):
            shown, waiting = waiting, []
            yield without_control_codes(text)
    if rest := decode(shown + waiting)[len(decode(shown)) :].removesuffix(INCOMPLETE):
        yield without_control_codes(rest)
