"""Counts the days between the dates of a chat, which are written as the phone's language has them."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from datetime import date
from functools import cache
from itertools import accumulate, pairwise

from babel import Locale

_LANGUAGES = (
    "en es pt de fr it nl ru tr id ar hi pl af am az bg bn ca cs da el et fa fi fil ga gu ha he hr hu kk kn lo lt lv "
    "mk ml mr ms nb pa ro sk sl sq sr sr_Latn sv sw ta te th uk ur uz zu en_GB de_AT es_PE ar_SY ar_MA ar_DZ"
)
"""Those of phones that have names for months. The common ones are first, because each takes some time to load."""
_FAR_DAYS = 30


def day_numbers(dates: Sequence[str]) -> dict[str, int]:
    """Return the number of each day, given the different dates in the order of a chat.

    Only pauses are taken from them. So of the possible orders of year, month and day, that with the shortest is good.
    """
    numbers = [[int(part) for part in re.findall(r"\d+", written)] for written in dates]
    if all(len(parts) == 3 for parts in numbers):
        readings = [_ordinals(numbers, order) for order in ((2, 1, 0), (2, 0, 1), (0, 1, 2))]
        days = min(filter(None, readings), key=_span, default=[])
    else:
        days = _with_named_months(dates, numbers)
    return dict(zip(dates, days or _of_unknown_calendar(dates, numbers), strict=True))


def _ordinals(numbers: Sequence[Sequence[int]], order: tuple[int, int, int]) -> list[int]:
    """Return nothing unless all are dates with the year, the month and the day in these places."""
    year, month, day = order
    with suppress(ValueError):
        return [date(2000 + parts[year] % 100, parts[month], parts[day]).toordinal() for parts in numbers]
    return []


def _span(days: Sequence[int]) -> int:
    return sum(abs(later - earlier) for earlier, later in pairwise(days))


def _with_named_months(dates: Sequence[str], numbers: Sequence[list[int]]) -> list[int]:
    """Read the dates in the first language that knows all their months; nothing if there is none."""
    if len(dates) < 2 or any(len(parts) != 2 for parts in numbers):
        return []
    words = [_words(written) for written in dates]
    order = (0, 2, 1) if numbers[0][0] > 31 else (1, 2, 0)
    for language in _LANGUAGES.split():
        names = _months(language)
        months = [next((names[word] for word in written if word in names), 0) for written in words]
        days = _ordinals([[*parts, month] for parts, month in zip(numbers, months, strict=True)], order)
        if days:
            return days
    return []


def _words(text: str) -> list[str]:
    return re.findall(r"[^\d\s,/'’-]+", unicodedata.normalize("NFKC", text).casefold().replace(".", ""))


@cache
def _months(language: str) -> dict[str, int]:
    """Return the month that each word stands for. A word in the names of several, such as `de`, stands for none."""
    meanings: dict[str, set[int]] = {}
    for widths in Locale.parse(language).months.values():
        for month, name in (*widths["abbreviated"].items(), *widths["wide"].items()):
            for word in _words(name):
                # Phones shorten names differently, as in `Sep` and `Sept`. Hebrew joins its word for "in" to them.
                for form in (word, word[:3], word[:4], f"ב{word}"):
                    meanings.setdefault(form, set()).add(month)
    return {word: min(months) for word, months in meanings.items() if len(months) == 1}


def _of_unknown_calendar(dates: Sequence[str], numbers: Sequence[list[int]]) -> list[int]:
    """Count a date as the next day if only the number of its day has grown by one, and else as a much later one."""
    steps = []
    for (earlier, before), (later, after) in pairwise(zip(dates, numbers, strict=True)):
        day = -1 if before[0] > 31 else 0
        expected = list(before)
        expected[day] += 1
        steps.append(1 if after == expected and _words(earlier) == _words(later) else _FAR_DAYS)
    return list(accumulate(steps, initial=0))[: len(dates)]
