"""Narrows those rules of Markdown that take a model's operators for markup, or drop text. In doubt, a mark is shown."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial

from markdown_it import MarkdownIt, rules_block
from markdown_it.helpers import parseLinkLabel
from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline, emphasis, link, strikethrough

from orchestrator.club.member_page.formulas import FORMULA

_ESCAPED = frozenset("*_`|$#~")
"""The characters that a backslash escapes. Before any other character a backslash stays, as in a path, a regular
expression or a formula without marks."""
_PATH = re.compile(r"(?<!\w)[A-Za-z]:(\\[^\s\\]+)*\Z")
"""The beginning of a path on Windows, such as `C:\\Users`."""
_NUMBER = re.compile(r"[-+*]? *\d[\d.,]* *")
_OPENING = "([{\"'“‘„«»—–*_~"
_DELIMITER_ROW = re.compile(r"[-:|][-:| \t]+")
_CODE_OR_FORMULA = re.compile(rf"(?P<ticks>`+).+?(?<!`)(?P=ticks)(?!`) | {FORMULA.pattern}", re.VERBOSE)
_BAR = re.compile(r"(?<!\\)\|")
_NO_ADDRESS = re.compile(r"\]\(\s*\)")
_ARGUMENTS = re.compile(r"(?:args|kwargs)\b(?!\*)")
_FACTOR = re.compile(r"\d ?\*(?:\d|[\d.]+\*.?)\Z", re.DOTALL)
"""Either star of `5 *3* 2`, in a text that ends one character after it."""
_HIDDEN_BAR = "\0"
"""The parser has replaced this character in the text before any rule runs."""


def keep_characters(parser: MarkdownIt) -> None:
    """Change the rules of a parser."""
    parser.disable(["image", "entity", "reference", "lheading"])
    parser.inline.ruler.at("emphasis", partial(_delimiters, emphasis.tokenize))
    parser.inline.ruler.at("strikethrough", partial(_delimiters, strikethrough.tokenize))
    parser.inline.ruler2.after("balance_pairs", "equal_pairs", _equal_pairs)
    parser.inline.ruler.at("link", _link)
    parser.inline.ruler.before("escape", "backslash", _backslash)
    parser.block.ruler.at("table", _table, {"alt": ["paragraph"]})
    parser.block.ruler.at("list", _list, {"alt": ["paragraph", "blockquote"]})
    parser.block.ruler.at("blockquote", _quote, {"alt": ["paragraph", "blockquote", "list"]})


def _backslash(state: StateInline, silent: bool) -> bool:
    pair = state.src[state.pos : min(state.pos + 2, state.posMax)]
    if pair[0] != "\\":
        return False
    if pair[1:] in _ESCAPED and not _PATH.search(state.src, max(0, state.pos - 260), state.pos):
        return False
    kept = pair.rstrip("\n")
    if not silent:
        state.push("text", "", 0).content = kept
    state.pos += len(kept)
    return True


def _link(state: StateInline, silent: bool) -> bool:
    """`handlers[name]()` is a call."""
    if state.src[state.pos] != "[" or (end := parseLinkLabel(state, state.pos, True)) < 0:
        return False
    return not _NO_ADDRESS.match(state.src, end) and link(state, silent)


def _delimiters(tokenize: Callable[[StateInline, bool], bool], state: StateInline, silent: bool) -> bool:
    """Let stars open and close only at the edges of words, so that `2*3*4` and `x**2 + y**2` stay as they are."""
    start = state.pos
    known = len(state.delimiters)
    if not tokenize(state, silent):
        return False
    run = state.src[start : state.pos]
    before = state.src[start - 1] if start else " "
    after = state.src[state.pos : state.pos + 1] or " "
    is_name = run.startswith("__") or _ARGUMENTS.match(state.src, state.pos) is not None
    is_factor = run == "*" and _FACTOR.search(state.src[max(0, start - 24) : start + 2]) is not None
    may_open = before.isspace() or before in _OPENING or (len(run) > 1 and not _is_operand(before, ")]}"))
    may_close = not (_is_operand(after, "([{") if len(run) > 1 else after.isalnum() or after in "([{")
    for delimiter in state.delimiters[known:]:
        delimiter.open = may_open and not (after.isspace() or after in ",/)" or is_name or is_factor)
        delimiter.open &= after != "." or state.src.startswith("...", state.pos)
        delimiter.close = may_close and not (before.isspace() or before in "/(" or is_name or is_factor)
    return True


def _equal_pairs(state: StateInline) -> None:
    """One star does not close two, which leaves `**options` and a later `x*` alone."""
    for delimiters in (state.delimiters, *(meta["delimiters"] for meta in state.tokens_meta if meta)):
        for opener in delimiters:
            if opener.end >= 0 and {opener.length, delimiters[opener.end].length} == {1, 2}:
                opener.end = -1


def _is_operand(character: str, brackets: str) -> bool:
    """Scripts without cases, such as Chinese, have bold text in the middle of a run of letters."""
    return character.isdigit() or character.islower() or character.isupper() or character in brackets


def _line(state: StateBlock, number: int) -> tuple[int, str]:
    """Return where the text of a line begins, and that text."""
    begin = state.bMarks[number] + state.tShift[number]
    return begin, state.src[begin : state.eMarks[number]]


def _list(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """A line such as `+ 3`, or `- 3` under a number, belongs to a sum, and `42.` is an answer."""
    text = _line(state, start)[1]
    is_alone = len(text.split()) < 2 and state.parentType != "list"
    is_operand = text.startswith(("-", "*")) and _NUMBER.fullmatch(text) and _continues_a_number(state, start)
    return not (text.startswith("+") or is_alone or is_operand) and rules_block.list_block(state, start, end, silent)


def _continues_a_number(state: StateBlock, line: int) -> bool:
    """Whether the lines above are a column of numbers, of which the first has no sign."""
    for above in (_line(state, number)[1] for number in range(line - 1, max(-1, line - 40), -1)):
        if not _NUMBER.fullmatch(above):
            return False
        if above[0].isdigit():
            return True
    return False


def _quote(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Lines such as `>= 5`, `> 0` and `>>> x` are no quotations."""
    is_quote = re.match(r"> +[^\d\s]", _line(state, start)[1]) is not None
    return is_quote and rules_block.blockquote(state, start, end, silent)


def _table(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Hide from the parser the bars that do not divide cells. It would drop whatever follows the last column."""
    if start + 2 > end or "|" not in _line(state, start)[1]:
        return False
    if not _DELIMITER_ROW.fullmatch(delimiters := _line(state, start + 1)[1]):
        return False
    columns = len(re.findall("-+", delimiters))
    source = state.src
    pieces = []
    copied = 0
    for number in range(start, end):
        begin, row = _line(state, number)
        if not row:
            break
        pieces += [source[copied:begin], _with_hidden_bars(row, columns, is_head=number == start)]
        copied = begin + len(row)
    known = len(state.tokens)
    state.src = "".join(pieces) + source[copied:]
    is_table = rules_block.table(state, start, end, silent)
    state.src = source
    for token in state.tokens[known:]:
        token.content = token.content.replace(_HIDDEN_BAR, "|")
    return is_table


def _with_hidden_bars(row: str, columns: int, *, is_head: bool) -> str:
    row = FORMULA.sub(lambda found: found[0].replace("\\|", f"\\{_HIDDEN_BAR}"), row)
    if len(_dividers(row)) >= columns:
        row = _CODE_OR_FORMULA.sub(lambda found: _BAR.sub(_HIDDEN_BAR, found[0]), row)
    characters = list(row)
    for place in () if is_head else _dividers(row)[max(0, columns - 1) :]:
        characters[place] = _HIDDEN_BAR
    return "".join(characters)


def _dividers(row: str) -> list[int]:
    """Return the places of the bars between cells."""
    last = len(row.rstrip()) - 1
    return [bar.start() for bar in _BAR.finditer(row) if 0 < bar.start() < last]
