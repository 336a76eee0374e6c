"""Which names a reader would take for the same, by the skeletons of Unicode Technical Standard 39."""

from __future__ import annotations

import re
import unicodedata
from functools import cache

_IGNORABLE = re.compile(
    "[\u00ad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180f\u200b-\u200f\u202a-\u202e\u2060-\u206f\u3164"
    "\ufe00-\ufe0f\ufeff\uffa0\ufff0-\ufff8\U0001bca0-\U0001bca3\U0001d173-\U0001d17a\U000e0000-\U000e0fff]"
)
"""Unicode's Default_Ignorable_Code_Point, which fonts do not show."""


def plain(name: str) -> str:
    """Return a name without invisible characters and without variants of width and style."""
    return unicodedata.normalize("NFKC", _IGNORABLE.sub("", name))


def skeletons(name: str) -> set[str]:
    """Return the forms of a name of which a look-alike has at least one.

    Case is folded before and after, because capitals of two scripts may look alike while the small letters differ.
    """
    return {_skeleton(plain(name).casefold()), _skeleton(plain(name))}


def _skeleton(text: str) -> str:
    table = _prototypes()
    mapped = unicodedata.normalize("NFD", text).translate(table)
    return unicodedata.normalize("NFD", mapped.casefold().translate(table).casefold())


@cache
def _prototypes() -> dict[int, str]:
    """Return Unicode's table. The library lists each pair under both sides, so a prototype has all that resemble it."""
    from confusable_homoglyphs.confusables import confusables_data

    table = {}
    for key, found in confusables_data.items():
        other = found[0]["c"]
        character = key.strip("\u200e")  # these marks enclose letters that are written from the right
        prototype = other.strip("\u200e")
        is_mapped = len(confusables_data[other]) > 1 or len(prototype) > 1 or prototype < character
        if len(character) == 1 and len(found) == 1 and is_mapped:
            table[ord(character)] = prototype
    return table
