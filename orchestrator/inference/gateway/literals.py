"""Reads values as JSON, Python and Gemma write them. Nothing is evaluated, and no character is skipped."""

from __future__ import annotations

import ast
import contextlib
import json
import math
import re
import warnings
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

GEMMA_QUOTE = '<|"|>'
_SPACE = re.compile(r"\s*")
_STRING = re.compile(
    r"""'''(?:[^\\]|\\.)*?'''|\"\"\"(?:[^\\]|\\.)*?\"\"\"|'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""", re.DOTALL
)
_NUMBER = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_WORDS = {"true": True, "True": True, "false": False, "False": False, "null": None, "None": None}
_WORD = re.compile("|".join(_WORDS))
_BARE_KEY = re.compile(r"[^:,{}\[\]<]+")
T = TypeVar("T")


def unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return the members of an object. Raises ValueError for a repeated name, whose first value would be lost."""
    listed = list(pairs)
    if len(members := dict(listed)) < len(listed):
        raise ValueError("a name is repeated")
    return members


def read_literal(text: str) -> Any:
    """Return the value that is all of a text, unless that is a string in quotes. Raises ValueError."""
    scanner = Scanner(text)
    value = scanner.value()
    if isinstance(value, str) or text.lstrip().startswith("(") or not scanner.is_at_end:
        raise ValueError("it is a text")
    return value


class Scanner:
    """Goes through a text from left to right. Its methods skip spaces, and raise ValueError."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._place = 0

    @property
    def is_at_end(self) -> bool:
        """Whether all of the text has been used."""
        self.match(_SPACE)
        return self._place == len(self._text)

    def match(self, pattern: re.Pattern[str]) -> str:
        """Take the text that the pattern matches here, and return it. It is empty if there is none."""
        space = _SPACE.match(self._text, self._place)
        self._place = space.end() if space else self._place
        found = pattern.match(self._text, self._place)
        self._place = found.end() if found else self._place
        return found[0] if found else ""

    def take(self, mark: str) -> bool:
        """Take this mark if it comes next."""
        return bool(self.match(re.compile(re.escape(mark))))

    def expect(self, mark: str) -> None:
        """Take this mark."""
        if not self.take(mark):
            raise ValueError(f"{mark} is missing")

    def items(self, read: Callable[[], T], closer: str) -> list[T]:
        """Return what `read` finds between commas, up to a closing bracket."""
        found: list[T] = []
        while not self.take(closer):
            found.append(read())
            if not self.take(","):
                self.expect(closer)
                break
        return found

    def value(self) -> Any:
        """Return the next value."""
        if self.take(GEMMA_QUOTE):
            start = self._place
            end = self._text.index(GEMMA_QUOTE, start)
            self._place = end + len(GEMMA_QUOTE)
            return self._text[start:end]
        if self.take("{"):
            return unique(self.items(self._member, "}"))
        if self.take("["):
            return self.items(self.value, "]")
        if self.take("("):
            return self.items(self.value, ")")
        if quoted := self.match(_STRING):
            return _unquoted(quoted)
        if word := self.match(_WORD):
            return _WORDS[word]
        number = json.loads(self.match(_NUMBER))
        if isinstance(number, float) and not math.isfinite(number):
            raise ValueError("JSON has no such number")
        return number

    def _member(self) -> tuple[str, Any]:
        self.match(_SPACE)
        is_quoted = self._text.startswith((GEMMA_QUOTE, '"', "'"), self._place)
        name = self.value() if is_quoted else self.match(_BARE_KEY).rstrip()
        self.expect(":")
        return name, self.value()


def _unquoted(quoted: str) -> str:
    """JSON comes first, because Python does not join the halves of a surrogate pair."""
    with contextlib.suppress(ValueError):
        return str(json.loads(quoted, strict=False))
    breaks = {"\n": r"\n", "\r": r"\r", "\0": r"\x00"}  # some templates write them as they are
    source = re.sub(r"(?s)\\.|[\n\r\0]", lambda one: breaks.get(one[0], one[0]), quoted)
    try:
        with warnings.catch_warnings(action="ignore"):  # Python warns about a backslash that escapes nothing
            return str(ast.literal_eval(source))
    except SyntaxError as error:
        raise ValueError(error.msg) from None
