r"""Finds LaTeX in an answer, and typesets it as MathML. A formula that cannot be typeset keeps its source.

Models write `$x$`, `\(x\)`, `$$x$$`, `\[x\]` and bare environments. The plugins for markdown-it know one pair of marks
at a time, and none keeps the lines of a formula from becoming a list or a heading while it is still being written.
"""

from __future__ import annotations

import re
from html import escape

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_inline import StateInline
from math_core import LatexError, LatexToMathML

MAX_SOURCE = 2000
"""The characters of a formula. With macros turned off, this also bounds the recursion of the native converter."""
MAX_LINES = 100

_BODY = rf"(?:\\[^`(\[]|[^\\`$]){{1,{MAX_SOURCE}}}?"
FORMULA = re.compile(
    rf"""
    \$\$(?P<display>{_BODY})\$\$
    | \\\[(?!\d+\\\])(?P<bracketed>{_BODY})\\\]                        # but not the citation \[1\]
    | (?P<environment>\\begin\{{(?P<name>[a-zA-Z]+\*?)\}}{_BODY}\\end\{{(?P=name)\}})
    | \\\((?P<inline>{_BODY})\\\)
    | (?<![a-zA-Z\d$])\$(?![\s,.;)/])(?P<tight>{_BODY})(?<![\s(])\$(?![a-zA-Z\d{{(])  # but not prices or variables
    | (?<![a-zA-Z\d$])(?<!\d\s)\$[ ](?P<spaced>[a-zA-Z]|(?=[^$\n]*[\\^_=])[^$`\n]{{1,{MAX_SOURCE}}})[ ]\$(?![ ]?\d)
    """,
    re.VERBOSE,
)
_DISPLAYED = ("display", "bracketed", "environment")
_MARKS = re.compile(r"\\\\|\\\$|\$\$|\\\[|\\\]|\\begin\{|\\end\{")
_BARE_PERCENT = re.compile(r"(?<!\\)%")


def add_formulas(parser: MarkdownIt) -> None:
    """Let a parser typeset formulas."""
    parser.block.ruler.before("paragraph", "formula_lines", _formula_lines, {"alt": ["paragraph"]})
    parser.inline.ruler.before("escape", "formula", _formula)


def _formula(state: StateInline, silent: bool) -> bool:
    if state.src[state.pos] not in "$\\" or (found := FORMULA.match(state.src, state.pos, state.posMax)) is None:
        return False
    if not silent:
        state.push("html_inline", "", 0).content = _typeset(found)
    state.pos = found.end()
    return True


def _typeset(found: re.Match[str]) -> str:
    assert found.lastgroup is not None
    source = _BARE_PERCENT.sub(r"\\%", found[found.lastgroup].strip())  # models mean per cent, and LaTeX a comment
    converter = LatexToMathML(annotation=True, fancy_error=False, allow_unreliable_rendering=True, max_expansions=0)
    try:
        if source and len(source) <= MAX_SOURCE:
            return converter.convert_with_local_state(source, displaystyle=found.lastgroup in _DISPLAYED)
    except LatexError:
        pass
    return f'<code class="formula">{escape(found[0])}</code>'


def _formula_lines(state: StateBlock, start: int, end: int, silent: bool) -> bool:
    """Make one paragraph of the lines of a displayed formula, whatever they begin with."""
    first = _line(state, start)
    if state.is_code_block(start) or not (depth := _depth_after(first, 0)):
        return False
    before_gap = last = start
    for line in range(start + 1, min(end, start + MAX_LINES)):
        text = _line(state, line)
        if text.startswith("```") or (text and state.sCount[line] < state.blkIndent):
            break
        if text and before_gap == line - 1:
            before_gap = line
        if not (depth := _depth_after(text, depth)):
            last = line
            break
    if not _MARKS.match(first) and last > before_gap:  # a stray mark in a sentence does not swallow paragraphs
        return False
    if last == start:  # it is still being written, or was cut off
        last = before_gap
    if not silent:
        state.line = last + 1
        state.push("paragraph_open", "p", 1)
        token = state.push("inline", "", 0)
        token.content = state.getLines(start, state.line, state.blkIndent, False).strip()
        token.children = []
        state.push("paragraph_close", "p", -1)
    return True


def _line(state: StateBlock, number: int) -> str:
    return state.src[state.bMarks[number] + state.tShift[number] : state.eMarks[number]]


def _depth_after(line: str, depth: int) -> int:
    """Return how many displayed formulas and environments are open after a line."""
    for mark in _MARKS.findall(re.sub(r"`[^`]*`", "", line)):
        if mark == "$$":
            depth = int(not depth)
        elif mark in ("\\[", "\\begin{"):
            depth += 1
        elif mark in ("\\]", "\\end{"):
            depth = max(0, depth - 1)
    return depth
