"""Turns token ids into text as they come. A character may be spread over several tokens."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence

INCOMPLETE = "\ufffd"
CONTEXT = 4
"""Tokens of the prompt that are decoded again. Some tokenizers drop the space with which a text begins."""
MAX_BYTES = 4
"""The most bytes of a character."""
_CONTROL = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def without_control_codes(text: str) -> str:
    """Return the text without what a terminal would obey, except for line ends and tabs."""
    return _CONTROL.sub("", text)


class TextDecoder:
    """Decodes the tokens that follow `before`, one at a time. Each costs the same, however long the text is.

    It decodes the waiting tokens together with the few that were shown last, and returns the text that they add.
    """

    def __init__(self, decode: Callable[[Sequence[int]], str], before: Sequence[int] = ()) -> None:
        self._decode = decode
        self._shown = list(before[-CONTEXT:])
        self._waiting = list[int]()
        for count in range(CONTEXT, CONTEXT + MAX_BYTES):  # a part of a character would spoil the bytes that follow
            if not decode(context := list(before[-count:])).startswith(INCOMPLETE):
                self._shown = context
                break

    def add(self, token: int) -> str:
        """Return the new text; none while it ends in a part of a character."""
        self._waiting.append(token)
        text = self._new_text()
        if not text or text.endswith(INCOMPLETE):
            return ""
        self._shown = self._waiting
        self._waiting = []
        return text

    def rest(self) -> str:
        """Return the whole characters that still wait after the last token."""
        return self._new_text().rstrip(INCOMPLETE)

    def _new_text(self) -> str:
        return self._decode(self._shown + self._waiting)[len(self._decode(self._shown)) :]


def text_pieces(
    tokens: Iterable[int], decode: Callable[[Sequence[int]], str], before: Sequence[int] = ()
) -> Iterator[str]:
    """Yield the text of tokens that follow those `before`, in whole characters and without control codes."""
    decoder = TextDecoder(decode, before)
    for token in tokens:
        if text := decoder.add(token):
            yield without_control_codes(text)
    if rest := decoder.rest():
        yield without_control_codes(rest)
