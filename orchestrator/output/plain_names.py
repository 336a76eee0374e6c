"""Writes names that others have chosen so that terminals and spreadsheets take them as text."""

from __future__ import annotations

import unicodedata

_FORMULA = ("=", "+", "-", "@")


def visible(text: str) -> str:
    """Return the text with escapes for control characters, line ends, and marks that turn the writing around."""
    return "".join(
        one if one.isprintable() or one in "\u200c\u200d" else one.encode("unicode_escape").decode() for one in text
    )


def spreadsheet_text(text: str) -> str:
    """Return a cell that is no formula, also where a spreadsheet splits the line at semicolons."""
    parts = visible(text).split(";")
    return ";".join(
        f"'{part}" if unicodedata.normalize("NFKC", part).lstrip(' "').startswith(_FORMULA) else part for part in parts
    )
