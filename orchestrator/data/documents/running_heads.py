"""Finds the running heads and page numbers among the first and last lines of a PDF's pages."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Sequence

_PAGE_NUMBERS = (re.compile(r"^\W*(\d+)\b"), re.compile(r"\b(\d+)(?: ?/ ?\d+| \w{2,3} \d+)?[\s)\]–-]*$"))
_ROMAN = re.compile(r"(x{0,3})(ix|iv|v?i{0,3})")
_ONES = ("", "i", "ii", "iii", "iv", "v", "vi", "vii", "viii", "ix")
_ENUMERATED = re.compile(r"\W*\d+[.):]\s")
_MAX_HEAD = 100
_MIN_PAGES = 3
_LIKE_A_TITLE = re.compile(r"(?=.*[^\W\d_]{3}).{1,70}(?<![.,;:!?\x02\ufffe。{}-])")
_EDGES = (0, -1)


def without_running_heads(pages: Sequence[list[str]]) -> list[list[str]]:
    """Return the lines of each page without up to two lines at either edge that only its layout has put there."""
    kept = [[line.strip() for line in lines] for lines in pages]
    filled = sum(map(bool, pages))
    numbered: set[int] = set()
    open_edges = {(page, edge) for page, lines in enumerate(kept) if len(lines) > 2 for edge in _EDGES}
    for is_outermost in (True, False):
        lines = {(page, edge): kept[page][edge] for page, edge in open_edges if len(kept[page]) > 1}
        lines = {place: line for place, line in lines.items() if len(line) <= _MAX_HEAD}
        numbers = _page_numbers({place: line for place, line in lines.items() if place[0] not in numbered}, filled)
        open_edges = numbers | _repeated(lines, filled, is_outermost)
        numbered |= {page for page, _ in numbers}
        for page, edge in open_edges:
            del kept[page][edge]
    return kept


def _page_numbers(lines: dict[tuple[int, int], str], pages: int) -> set[tuple[int, int]]:
    """Return the places of lines that begin or end with a number which goes along with the pages."""
    by_offset: dict[tuple[int, int], dict[tuple[int, int], str]] = defaultdict(dict)
    by_form = defaultdict(set)
    for (page, edge), line in lines.items():
        for found in filter(None, (pattern.search(line) for pattern in _PAGE_NUMBERS)):
            offset = int(found[1]) - page
            rest = line[: found.start(1)] + line[found.end(1) :]
            by_offset[offset, edge][page, edge] = "".join(filter(str.isalnum, rest))
            by_form[offset, line[: found.start(1)], line[found.end(1) :]].add((page, edge))
        if line and (roman := _ROMAN.fullmatch(line.lower())):
            by_form[10 * len(roman[1]) + _ONES.index(roman[2]) - page, "roman", ""].add((page, edge))
    groups = {key: _heads_among(rests, lines) for key, rests in by_offset.items()}
    groups = {key: places for key, places in groups.items() if len(places) >= _MIN_PAGES and 3 * len(places) > pages}
    offsets = {offset for offset, _ in groups}
    numbered = {page for places in groups.values() for page, _ in places}
    heads = {place for places in groups.values() for place in places}
    for (offset, before, after), places in by_form.items():
        # The first page of a chapter has its number alone at the other edge, and a preface has numbers of its own.
        is_bare = before == "roman" or not any(map(str.isalnum, before + after))
        is_series = len(places) >= _MIN_PAGES and (is_bare or len(places) >= 2 * _MIN_PAGES or 2 * len(places) > pages)
        if is_series or (is_bare and offset in offsets):
            heads |= {place for place in places if is_series or place[0] not in numbered}
    return heads


def _heads_among(rests: dict[tuple[int, int], str], lines: dict[tuple[int, int], str]) -> set[tuple[int, int]]:
    """Return the places of running heads, given what each line of a series has beside its number.

    A head is a bare number, or repeats its text. Numbered headings and questions, one to a page, do neither. Between
    such heads, books have others with the title of the present section, which may be on only one page.
    """
    counts = Counter(rests.values())
    heads = {place for place, rest in rests.items() if not rest or counts[rest] > 1}
    if 3 * len(heads) < len(rests):
        return heads
    return heads | {place for place in rests if not _ENUMERATED.match(lines[place])}


def _repeated(lines: dict[tuple[int, int], str], pages: int, is_outermost: bool) -> set[tuple[int, int]]:
    """Return the places of lines that most pages have, or that are the title over the pages of a chapter."""
    counts = Counter(line for _, line in {(page, line) for (page, _), line in lines.items()})
    heads = set()
    for (page, edge), line in lines.items():
        is_title = bool(_LIKE_A_TITLE.fullmatch(line))
        is_on_most = counts[line] >= _MIN_PAGES and 2 * counts[line] > pages
        if (is_on_most and (is_outermost or is_title)) or (is_title and _is_in_a_series(lines, page, edge)):
            heads.add((page, edge))
    return heads


def _is_in_a_series(lines: dict[tuple[int, int], str], page: int, edge: int) -> bool:
    """Whether three pages in a row, or three left or right pages in a row, have the same line there."""
    return any(
        all(lines.get((page + step * (at - own), edge)) == lines[page, edge] for at in range(_MIN_PAGES))
        for step in (1, 2)
        for own in range(_MIN_PAGES)
    )
