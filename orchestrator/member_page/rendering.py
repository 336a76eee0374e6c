"""Turns what a model writes into HTML. Its own HTML stays text, and nothing in it is ever loaded."""

from __future__ import annotations

import contextlib

import nh3
from markdown_it import MarkdownIt
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import get_lexer_by_name
from pygments.util import ClassNotFound

MAX_HIGHLIGHTED = 20_000
"""The characters of a block of code that are coloured. Some lexers need quadratic time."""
_TAGS = "p br hr em strong s a code pre span blockquote ul ol li h1 h2 h3 h4 h5 h6 table thead tbody tr th td"


def _coloured(code: str, language: str, attributes: str) -> str:
    """An empty text lets the parser escape the code itself."""
    with contextlib.suppress(ClassNotFound):
        if language and len(code) <= MAX_HIGHLIGHTED:
            return str(highlight(code, get_lexer_by_name(language), HtmlFormatter(nowrap=True)))
    return ""


_PARSER = MarkdownIt("js-default", {"html": False, "breaks": True, "highlight": _coloured}).disable("image")


def rendered(markdown: str) -> str:
    """Return HTML for a text. The sanitiser is a second guard, for a fault of the parser."""
    return nh3.clean(
        _PARSER.render(markdown.encode(errors="replace").decode()),
        tags=set(_TAGS.split()),
        attributes={"a": {"href"}, "span": {"class"}, "ol": {"start"}},
        url_schemes={"http", "https", "mailto"},
        url_relative="deny",
        set_tag_attribute_values={"a": {"target": "_blank"}},
    )
