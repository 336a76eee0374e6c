"""Writes names that others have chosen so that terminals and spreadsheets take them as text."""

from __future__ import annotations

import re
import unicodedata

_FORMULA = ("=", "+", "-", "@")
_HARMLESS = re.compile("[\xa0\xad\u2000-\u200a\u200c\u200d\u202f\u3000\U0001f000-\U0001faff\U00020000-\U0003347f]")
"""Spaces, the soft hyphen, joiners, and the emoji and ideographs that may be newer than Python's tables."""
_FLAG = re.compile("(\U0001f3f4[\U000e0061-\U000e007a]{5}\U000e007f)")
"""Such as Scotland's. Its tag characters could hide a text anywhere else."""


def visible(text: str) -> str:
    """Return the text with escapes for control characters, line ends, and marks that turn the writing around."""
    return "".join(part if number % 2 else _escaped(part) for number, part in enumerate(_FLAG.split(text)))


def _escaped(text: str) -> str:
    return "".join(
        one if one.isprintable() or _HARMLESS.match(one) else one.encode("unicode_escape").decode() for one in text
    )


def spreadsheet_text(text: str) -> str:
    """Return a cell that is no formula, also where a spreadsheet splits the line at semicolons."""
    parts = visible(text).split(";")
    return ";".join(
        f"'{part}" if unicodedata.normalize("NFKC", part).lstrip(' "').startswith(_FORMULA) else part for part in parts
    )
