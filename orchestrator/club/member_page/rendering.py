"""Turns what a model writes into HTML. No character is lost, its own HTML stays text, and nothing is ever loaded."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from html import escape

import nh3
import pygments
from markdown_it import MarkdownIt
from markdown_it.token import Token
from pygments.formatters import HtmlFormatter
from pygments.lexer import Lexer
from pygments.lexers import get_all_lexers, get_lexer_by_name

from orchestrator.club.member_page.formulas import add_formulas
from orchestrator.club.member_page.markdown_rules import keep_characters

MAX_HIGHLIGHTED = 20_000
"""The characters of a block of code that are coloured. Some lexers need quadratic time."""
MAX_NESTING = 40
"""The maximum depth of lists and quotations. The parser drops what lies deeper, so such an answer is shown as plain
text."""

_TAGS = "p br hr em strong s a code pre span div blockquote ul ol li h1 h2 h3 h4 h5 h6 table thead tbody tr th td"
_MATH_TAGS = (
    "math semantics annotation mrow mi mn mo ms mtext mspace mfrac msqrt mroot mstyle mpadded mphantom menclose "
    "msub msup msubsup munder mover munderover mmultiscripts mprescripts mtable mtr mtd"
)
_MATH_ATTRIBUTES = (
    "display encoding displaystyle scriptlevel mathvariant stretchy symmetric largeop movablelimits form lspace rspace "
    "minsize maxsize accent accentunder linethickness notation width height depth voffset columnspan style"
)
_STYLES = (
    "color text-align justify-items width padding-left padding-right padding-top padding-bottom "
    "border-left border-right border-top border-bottom math-shift math-style math-depth"
)
_CLEANER = nh3.Cleaner(
    tags={*_TAGS.split(), *_MATH_TAGS.split()},
    attributes={
        "a": {"href", "title"},
        "li": {"value"},
        **{name: {"class"} for name in ("span", "div", "code")},
        **{name: {"style"} for name in ("th", "td")},
        **{name: set(_MATH_ATTRIBUTES.split()) for name in _MATH_TAGS.split()},
    },
    filter_style_properties=set(_STYLES.split()),
    url_schemes={"http", "https", "mailto"},
    url_relative="deny",
    set_tag_attribute_values={"a": {"target": "_blank"}},
)


class _Parser(MarkdownIt):
    def validateLink(self, url: str) -> bool:  # noqa: N802
        """A link that the sanitiser would empty, such as `handlers[name](event)`, stays text."""
        return "href" in _CLEANER.clean(f'<a href="{escape(url)}"></a>')

    def normalizeLinkText(self, link: str) -> str:  # noqa: N802
        """Leave an address as it was written."""
        return link


@lru_cache(maxsize=1)
def _languages() -> frozenset[str]:
    """Asking for an unknown one would search all installed packages, at each rendering."""
    return frozenset(alias for _, aliases, _, _ in get_all_lexers(plugins=False) for alias in aliases)


def _coloured(code: str, language: str) -> str:
    if language not in _languages() or len(code) > MAX_HIGHLIGHTED:
        return escape(code)
    lexer: Lexer = get_lexer_by_name(language, stripnl=False)
    tokens = list(lexer.get_tokens(code))
    if "".join(text for _, text in tokens).split() != code.split():  # some lexers drop what they do not expect
        return escape(code)
    return str(pygments.format(tokens, HtmlFormatter(nowrap=True)))


def _fence(renderer: object, tokens: Sequence[Token], place: int, options: object, env: object) -> str:
    """What follows the opening marks is shown, since models also put code or a file's name there."""
    token = tokens[place]
    caption = token.info.strip()
    code = _coloured(token.content, caption.partition(" ")[0].lower())
    return f'<div class="fence"><div class="caption">{escape(caption)}</div><pre><code>{code}</code></pre></div>\n'


_PARSER = _Parser("js-default", {"html": False, "breaks": True, "maxNesting": MAX_NESTING})
_PARSER.use(add_formulas).use(keep_characters).add_render_rule("fence", _fence)


def rendered(markdown: str) -> str:
    """Return HTML for a text. The sanitiser is a second guard, for a fault of the parser."""
    text = markdown.encode(errors="replace").decode()
    tokens = _PARSER.parse(text)
    if any(token.level >= MAX_NESTING - 1 for token in tokens):
        return f"<pre>{escape(text)}</pre>"
    for token in tokens:
        if token.type == "list_item_open" and token.info:  # a browser would count on from the first number
            token.attrSet("value", token.info)
    return _CLEANER.clean(_PARSER.renderer.render(tokens, _PARSER.options, {}))
