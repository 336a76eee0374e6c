"""The texts that a lab has written for its page. Only addresses in them are more than text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache

from linkify_it import LinkifyIt
from linkify_it.main import Match

from orchestrator.environment.output.plain_names import visible

_UNSPACED = "\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af"
_WIDE_MARKS = "\u3001-\u303f\uff01-\uff20"
_EMOJI = "\u2600-\u27bf\U0001f000-\U0001faff"
_TYPOGRAPHY = "\u061c\u180e\u200b\u200e\u200f\u2060"
"""Invisible marks of word breaks and of direction, which ordinary Thai or Arabic has. In a name they could deceive."""
_BORDERS = re.compile(
    "|".join(
        (
            rf"(?<=[A-Za-z0-9)])(?=[{_UNSPACED}])",  # a whole part of a path may be in a script without spaces
            r"(?<=/)(?=[をにへでからのは])|(?=を(?:ご|参照|見て|確認))",  # Japanese particles
            rf"(?=[{_WIDE_MARKS}{_EMOJI}{_TYPOGRAPHY}`])|(?<=[{_TYPOGRAPHY}`])",
            rf"(?<=[{_UNSPACED}{_WIDE_MARKS}{_EMOJI}])(?=https?://|[A-Za-z0-9._+-]{{1,64}}@)",
            r"(?=[,;]https?://)",
            r"(?<!\*)(?=\*+[.,;:!?]?(?: |$))",  # the end of an emphasis in Markdown
        )
    )
)
"""Where a reader ends or begins an address, although no space is there."""
_AFTER_LOGIN = re.compile(r":[A-Za-z0-9_~/]|:\.+/")
_BEFORE_LOGIN = re.compile(r"(?:://(?:[^\s/]*:)?|\b(?:ssh|sftp) (?:-\w+ (?:[^\s-]\S* )?)*)$")


def plain(text: str) -> str:
    """Return a text in one line, without characters that hide or reverse a part of it."""
    line = " ".join(text.replace("\ufeff", "").split())
    return re.sub(f"[^{_TYPOGRAPHY}]+", lambda part: visible(part[0]), line)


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
            if link.url.lower().startswith(("http://", "https://", "mailto:")) and not _is_login(part, link):
                yield part[done : link.index], ""
                yield link.raw, link.url
                done = link.last_index
        yield part[done:], ""


def _is_login(text: str, link: Match) -> bool:
    """Whether what looks like a mail address is a user at a host, as in git@github.com:lab/repo.git."""
    if not link.url.lower().startswith("mailto:") or link.raw.lower().startswith("mailto:"):
        return False
    return bool(_AFTER_LOGIN.match(text, link.last_index) or _BEFORE_LOGIN.search(text, 0, link.index))


@cache
def _finder() -> LinkifyIt:
    """A name such as `train.py` is no link."""
    return LinkifyIt(options={"fuzzy_link": False, "fuzzy_email": True}).tlds("[a-z]{2,24}", True)
