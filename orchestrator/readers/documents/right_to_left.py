"""Puts the lines of a PDF in Arabic or Hebrew script into the order in which they are read.

A file may draw its letters in any order, and PDFium guesses for each piece whether to reverse it. Where the letters
stand on the page is reliable.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import groupby

SCRIPTS = re.compile("[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc]")
_BRACKETS = {bracket: pair for pair in ("()", "[]", "{}") for bracket in pair}
_SHAPED = re.compile("[\ufb1d-\ufdff\ufe70-\ufefc]")


@dataclass(frozen=True)
class Glyph:
    """A character, and the middle of its box on the page."""

    text: str
    x: float
    y: float


def in_reading_order(glyphs: Iterable[Glyph]) -> str:
    """Return the text of a page whose characters are in PDFium's order."""
    lines = groupby(glyphs, lambda glyph: glyph.text in "\r\n")
    text = "\n".join(_line(list(line)) for is_break, line in lines if not is_break)
    return _SHAPED.sub(lambda found: unicodedata.normalize("NFKC", found[0]), text)


def _line(line: list[Glyph]) -> str:
    words = [list(word) for is_space, word in groupby(line, lambda glyph: glyph.text.isspace()) if not is_space]
    leftwards = sum(map(_is_leftwards, line))
    if not leftwards or _spread(glyph.y for glyph in line) > _spread(glyph.x for glyph in line):  # a rotated page
        return "".join(glyph.text for glyph in line)
    words = _with_own_brackets(words)
    runs_left = 2 * leftwards >= sum(glyph.text.isalpha() for glyph in line)
    words.sort(key=lambda word: sum(glyph.x for glyph in word) / len(word), reverse=runs_left)

    def is_embedded(word: list[Glyph]) -> bool:
        has_leftwards = any(map(_is_leftwards, word))
        return not has_leftwards and any(glyph.text.isalpha() for glyph in word) if runs_left else has_leftwards

    ordered: list[list[Glyph]] = []
    for embedded, run in groupby(words, is_embedded):
        neighbours = list(run)
        ordered += neighbours[::-1] if embedded else neighbours
    return " ".join(map(_word, ordered))


def _with_own_brackets(words: list[list[Glyph]]) -> list[list[Glyph]]:
    """Give each bracket beside a word of these scripts to that word. It opens on the right, and closes on the left."""
    kept = [[glyph for glyph in word if glyph.text not in _BRACKETS] for word in words]
    scripts = [word for word in kept if any(map(_is_leftwards, word))]
    middles = [(glyph.x, word) for word in kept for glyph in word]
    for own, word in zip(kept, words, strict=True):
        for place, bracket in enumerate(word):
            if bracket.text not in _BRACKETS:
                continue
            distances = [abs(x - bracket.x) for x, _ in middles]
            x, nearest = middles[distances.index(min(distances))]
            if nearest not in scripts:
                own.insert(place, bracket)
            elif bracket.x > x:
                nearest.insert(0, replace(bracket, text=_BRACKETS[bracket.text][0]))
            else:
                closing = replace(bracket, text=_BRACKETS[bracket.text][1])
                nearest.insert(sum(glyph.x > bracket.x for glyph in nearest), closing)
    return [word for word in kept if word]


def _word(word: list[Glyph]) -> str:
    text = ""
    for is_script, group in groupby(
        word, lambda glyph: _is_leftwards(glyph) or bool(unicodedata.combining(glyph.text))
    ):
        run = list(group)
        letters = [glyph for glyph in run if _is_leftwards(glyph)]
        if not (is_script and letters):
            text += "".join(glyph.text for glyph in run)
            continue
        if letters[0].x < letters[-1].x:  # the letters of a ligature share a box, and keep this order
            letters.reverse()
        letters.sort(key=lambda glyph: -glyph.x)
        marked = [glyph.text for glyph in letters]
        for mark in (glyph for glyph in run if not _is_leftwards(glyph)):
            distances = [abs(glyph.x - mark.x) for glyph in letters]
            marked[distances.index(min(distances))] += mark.text
        text += "".join(marked)
    return text


def _is_leftwards(glyph: Glyph) -> bool:
    return unicodedata.bidirectional(glyph.text) in ("R", "AL")


def _spread(values: Iterable[float]) -> float:
    listed = list(values)
    return max(listed) - min(listed)
