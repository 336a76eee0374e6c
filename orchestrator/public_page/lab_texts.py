"""The texts that a lab has written for its page. Only addresses in them are more than text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache

from linkify_it import LinkifyIt

from orchestrator.output.plain_names import visible

_UNSPACED = "\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af"
_WIDE_MARKS = "\u3001-\u303f\uff01-\uff20"
_BORDERS = re.compile(
    rf"(?<=[A-Za-z0-9)])(?=[{_UNSPACED}])|(?<=/)(?=[をにへでからのは])|(?=[{_WIDE_MARKS}])"
    rf"|(?<=[{_UNSPACED}{_WIDE_MARKS}])(?=https?://|[A-Za-z0-9._+-]{{1,64}}@)"
)
"""Where a reader ends or begins an address in a script without spaces. A whole part of a path may be in one."""


def plain(text: str) -> str:
    """Return a text in one line, without hidden characters."""
    return visible(" ".join(text.split()))


def paragraphs(text: str) -> list[str]:
    """Divide a text at its empty lines."""
    return [part for part in re.split(r"\n\s*\n", text) if part.strip()]


def summary_of(text: str, length: int = 300) -> str:
    """Return the beginning of a text, up to the end of a word if one is near."""
    line = plain(text)
    if len(line) <= length:
        return line
    words = line[: length - 1].rpartition(" ")[0]
    return f"{words if len(words) > length / 2 else line[: length - 2]} …"


def with_links(text: str) -> Iterator[tuple[str, str]]:
    """Yield the pieces of a text, each with the address that it leads to, or with an empty one."""
    for part in _BORDERS.split(plain(text)):
        done = 0
        for link in _finder().match(part) or ():
            if link.url.lower().startswith(("http://", "https://", "mailto:")):
                yield part[done : link.index], ""
                yield link.raw, link.url
                done = link.last_index
        yield part[done:], ""


@cache
def _finder() -> LinkifyIt:
    """A name such as `train.py` is no link."""
    return LinkifyIt(options={"fuzzy_link": False, "fuzzy_email": True}).tlds("[a-z]{2,24}", True)
