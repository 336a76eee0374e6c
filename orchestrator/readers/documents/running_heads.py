"""Finds the running heads and page numbers among the first and last lines of a PDF's pages."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass

_LAST = re.compile(r"(?: ?/ ?\d+| \w{2,3} \d+)?[\s)\]–-]*")
"""What may follow a page's number at the end of a line."""
_PAGE_WORD = re.compile(
    r"(?i)(\b(page|p|pg|seite|p[aá]g(ina)?|sid[ae]|sivu|stron?a(na)?|sayfa|halaman|trang|стр(аница)?|صفحة)\.?:?\s?)$"
)
_HEADING_WORD = re.compile(
    r"(?i)\W*(chapter|section|part|question|exercise|problem|task|lesson|unit|step|day|week|figure|fig|table|example"
    r"|article|kapitel|frage|aufgabe|übung|abbildung|tabelle|chapitre|exercice|leçon|tableau|cap[ií]tulo|capitolo"
    r"|pregunta|questão|domanda|ejercicio|figura|tabla|глава|вопрос|задача)\.?\s"
)
_SEPARATORS = tuple("|·•–—-")
_YEARS = range(1500, 2101)
_MAX_OFFSET = 20
_LONG_SERIES = 10
"""Fewer pages than this, whose numbers begin above `_MAX_OFFSET`, may as well be rooms or invoices."""
_ROMAN = re.compile(r"(x{0,3})(ix|iv|v?i{0,3})")
_ONES = ("", "i", "ii", "iii", "iv", "v", "vi", "vii", "viii", "ix")
_ENUMERATED = re.compile(r"\W*\d+[.):]\s")
_MAX_HEAD = 100
_MIN_PAGES = 3
_LIKE_A_TITLE = re.compile(r"(?=.*[^\W\d_]{3}).{1,70}(?<![.,;:!?\x02\ufffe。{}-])")
_EDGES = (0, -1)


@dataclass(frozen=True)
class _Number:
    """A number in a line at the edge of a page, with the text around it."""

    page: int
    edge: int
    value: int
    before: str
    after: str

    @property
    def place(self) -> tuple[int, int]:
        return self.page, self.edge

    @property
    def offset(self) -> int:
        return self.value - self.page

    @property
    def is_first(self) -> bool:
        return not any(map(str.isalnum, self.before)) and not self.after[:1].isalnum()

    @property
    def is_last(self) -> bool:
        return not self.before[-1:].isalnum() and bool(_LAST.fullmatch(self.after))

    @property
    def is_named(self) -> bool:
        """Whether a word says that it is a page's."""
        return bool(_PAGE_WORD.search(self.before)) or self.after.lstrip().startswith(("页", "頁", "ページ"))

    @property
    def stands_apart(self) -> bool:
        """Whether it is no part of a phrase, as the number of a heading would be."""
        before = self.before.rstrip()
        after = re.sub(r"^ ?/ ?\d+|^ \w{2,3} \d+", "", self.after).lstrip()
        is_between = self.before.endswith(" ") and before.endswith(_SEPARATORS) and after.startswith(_SEPARATORS)
        return self.is_named or is_between or not any(map(str.isalnum, before + after))


def without_running_heads(pages: Sequence[list[str]], headings: Collection[str] = ()) -> list[list[str]]:
    """Return the lines of each page without up to two lines at either edge that only its layout has put there.

    `headings` are lines that are set like headings, so that a number among their words is not the page's.
    """
    kept = [[line.strip() for line in lines] for lines in pages]
    filled = sum(map(bool, pages))
    numbered: set[int] = set()
    open_edges = {(page, edge) for page, lines in enumerate(kept) if len(lines) > 2 for edge in _EDGES}
    for is_outermost in (True, False):
        lines = {(page, edge): kept[page][edge] for page, edge in open_edges if len(kept[page]) > 1}
        lines = {place: line for place, line in lines.items() if len(line) <= _MAX_HEAD}
        unnumbered = {place: line for place, line in lines.items() if place[0] not in numbered}
        numbers = _page_numbers(unnumbered, filled, headings)
        open_edges = numbers | _repeated(lines, filled, is_outermost)
        numbered |= {page for page, _ in numbers}
        for page, edge in open_edges:
            del kept[page][edge]
    return kept


def _numbers(lines: dict[tuple[int, int], str], headings: Collection[str]) -> Iterator[_Number]:
    """Yield the numbers that may be those of their pages, as far as their own lines tell."""
    for (page, edge), line in lines.items():
        for found in re.finditer(r"\d+", line):
            number = _Number(page, edge, int(found[0]), line[: found.start()], line[found.end() :])
            is_heading = line in headings or _HEADING_WORD.fullmatch(number.before)
            is_word = number.before.endswith(" ") and number.after.startswith(" ")
            is_in_footer = edge == -1 and is_word and _LIKE_A_TITLE.fullmatch(line)  # between its left and right parts
            if number.stands_apart or (not is_heading and (number.is_first or number.is_last or is_in_footer)):
                yield number


def _without_headings(numbers: Sequence[_Number]) -> list[_Number]:
    """Leave out the numbers among words that the other pages show to count something else, such as years."""
    series = defaultdict(list)
    for number in numbers:
        series[number.offset].append(number)
    apart = Counter((number.offset, number.edge) for number in numbers if number.stands_apart)
    numbered = {
        number.page for number in numbers if number.stands_apart and apart[number.offset, number.edge] >= _MIN_PAGES
    }
    kept = []
    for offset, members in series.items():
        # Facing pages have their numbers on opposite sides, and the first page of a chapter has it alone.
        is_like_a_book = len({number.is_first for number in members}) > 1
        is_short_at_top = len(members) < _LONG_SERIES and all(number.edge == 0 for number in members)
        are_years = all(number.value in _YEARS for number in members)
        is_doubtful = offset > _MAX_OFFSET and not is_like_a_book and (are_years or is_short_at_top)
        kept += [number for number in members if number.stands_apart or not (is_doubtful or number.page in numbered)]
    return kept


def _page_numbers(lines: dict[tuple[int, int], str], pages: int, headings: Collection[str]) -> set[tuple[int, int]]:
    """Return the places of lines with a number that goes along with the pages."""
    by_offset: dict[tuple[int, int], dict[tuple[int, int], str]] = defaultdict(dict)
    by_form = defaultdict(set)
    fewest: dict[tuple[int, str, str], int] = {}  # the pages that make a series of a form whose number stands apart
    for number in _without_headings(list(_numbers(lines, headings))):
        if number.is_first or number.is_last:
            rest = "".join(filter(str.isalnum, number.before + number.after))
            by_offset[number.offset, number.edge][number.place] = rest
        form = number.offset, number.before, number.after
        by_form[form].add(number.place)
        if number.stands_apart:
            fewest[form] = 2 if number.is_named and pages == 2 else _MIN_PAGES
    for (page, edge), line in lines.items():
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
        is_series |= len(places) >= fewest.get((offset, before, after), len(places) + 1)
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
