"""Escapes names that other people have chosen, so that terminals and spreadsheets treat them as plain text.

Such a name could contain terminal control codes, characters that reverse the direction of text, or a formula.
"""

from __future__ import annotations

import re
import unicodedata

_FORMULA = ("=", "+", "-", "@")
_HARMLESS = re.compile("[\xa0\xad\u2000-\u200a\u200c\u200d\u202f\u3000\U0001f000-\U0001faff\U00020000-\U0003347f]")
"""Kept although `isprintable` may reject them: spaces, the soft hyphen, joiners, and new emoji and ideographs."""
_FLAG = re.compile("(\U0001f3f4[\U000e0061-\U000e007a]{5}\U000e007f)")
"""A flag emoji such as Scotland's. Its invisible tag characters are kept only there: elsewhere they could hide text."""


def visible(text: str) -> str:
    """Return the text with escapes for control characters, line ends, and marks that reverse its direction."""
    # `split` puts the flags at the odd indices.
    return "".join(part if number % 2 else _escaped(part) for number, part in enumerate(_FLAG.split(text)))


def _escaped(text: str) -> str:
    return "".join(
        char if char.isprintable() or _HARMLESS.match(char) else char.encode("unicode_escape").decode() for char in text
    )


def spreadsheet_text(text: str) -> str:
    """Return a cell with `'` before anything that could be a formula, even after a split at semicolons."""
    parts = visible(text).split(";")
    return ";".join(
        f"'{part}" if unicodedata.normalize("NFKC", part).lstrip(' "').startswith(_FORMULA) else part for part in parts
    )
