"""The text of an answer as its tokens come: in whole characters, and up to the first stop string."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence

from orchestrator.artifacts.export.text_stream import TextDecoder

_FIRST_STAND_IN = 0xD800
"""Halves of surrogate pairs stand for special tokens, because no decoded text has one."""
_STAND_INS = re.compile("[\ud800-\udfff]")


def without_stand_ins(text: str) -> str:
    """Return a text without the special tokens that were kept in it for stop strings."""
    return _STAND_INS.sub("", text)


class StopStrings:
    """Holds back what may be the beginning of a stop string, so that no part of one is ever returned.

    Args:
        stops: each of them ends the answer. Empty ones are ignored.
        special: the names and ids of the special tokens that the text leaves out. A stop string may name them.
    """

    def __init__(self, stops: Sequence[str], special: Mapping[str, int] | None = None) -> None:
        self._stops = [stop for stop in stops if stop and not _STAND_INS.search(stop)]
        named = {name: token for name, token in (special or {}).items() if any(name in one for one in self._stops)}
        self.stand_ins = {token: chr(_FIRST_STAND_IN + number) for number, token in enumerate(named.values())}
        """The id of each special token that a stop string names -> the character that the text must have for it."""
        if named:
            names = re.compile("|".join(map(re.escape, sorted(named, key=len, reverse=True))))
            self._stops += [names.sub(lambda one: self.stand_ins[named[one[0]]], stop) for stop in self._stops]
        self._held = ""
        self.found = ""
        """The stop string that has ended the answer."""

    def __contains__(self, text: str) -> bool:
        """Whether this is a stop string."""
        return text in self._stops

    def add(self, new: str, *, is_last: bool = False) -> str:
        """Take the next text; return the text that is certain now."""
        if self.found:
            return ""
        text = self._held + new
        found = [(place + len(stop), place) for stop in self._stops if (place := text.find(stop)) >= 0]
        if found:  # the one that is complete first, so that the result does not depend on the borders of tokens
            after, end = min(found)
            self.found = text[end:after]
        elif is_last or not self._stops:
            end = len(text)
        else:
            begun = (place for place in range(len(text)) if any(stop.startswith(text[place:]) for stop in self._stops))
            end = next(begun, len(text))
        self._held = text[end:]
        return without_stand_ins(text[:end])


class AnswerText:
    """The text of a completion, in which stop strings act everywhere.

    Args:
        decode: of the tokenizer.
        stops: each of them ends the answer. Empty ones are ignored.
        before: ids of the text that the answer continues.
        special: as for `StopStrings`.
    """

    def __init__(
        self,
        decode: Callable[[Sequence[int]], str],
        stops: Sequence[str],
        before: Sequence[int],
        special: Mapping[str, int] | None = None,
    ) -> None:
        self._decoder = TextDecoder(decode, before)
        self._stops = StopStrings(stops, special)

    @property
    def is_stopped(self) -> bool:
        """Whether a stop string has come."""
        return bool(self._stops.found)

    def add(self, token: int) -> str:
        """Take the next token; return the text that is certain now."""
        return self._stops.add(self._decoder.add(token) + self._stops.stand_ins.get(token, ""))

    def rest(self) -> str:
        """Return what was held back, after the last token."""
        return self._stops.add(self._decoder.rest(), is_last=True)
