"""The text of an answer as its tokens come: in whole characters, and up to the first stop string."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from orchestrator.export.text_stream import TextDecoder


class AnswerText:
    """Holds back what may be the beginning of a stop string, so that no part of one is ever returned.

    Args:
        decode: of the tokenizer.
        stops: each of them ends the answer. Empty ones are ignored.
        before: ids of the text that the answer continues.
    """

    def __init__(self, decode: Callable[[Sequence[int]], str], stops: Sequence[str], before: Sequence[int]) -> None:
        self._decoder, self._stops = TextDecoder(decode, before), [stop for stop in stops if stop]
        self._held = ""
        self.is_stopped = False

    def add(self, token: int) -> str:
        """Take the next token; return the text that is certain now."""
        return self._release(self._decoder.add(token))

    def rest(self) -> str:
        """Return what was held back, after the last token."""
        return "" if self.is_stopped else self._release(self._decoder.rest()) + self._held

    def _release(self, new: str) -> str:
        text = self._held + new
        found = [(place + len(stop), place) for stop in self._stops if (place := text.find(stop)) >= 0]
        if found:  # the one that is complete first, so that the result does not depend on the borders of tokens
            self.is_stopped, self._held = True, ""
            return text[: min(found)[1]]
        begun = (place for place in range(len(text)) if any(stop.startswith(text[place:]) for stop in self._stops))
        end = next(begun, len(text)) if self._stops else len(text)
        self._held = text[end:]
        return text[:end]
