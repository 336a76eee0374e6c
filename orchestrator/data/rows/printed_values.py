"""Reads the lists and objects that Python and numpy have printed into the cells of a table. Nothing is evaluated."""

from __future__ import annotations

import ast
import re
import warnings

_TOKEN = re.compile(
    r"""(?P<string>'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+")"""
    r"""|(?P<array>array\()|(?P<dtype>,\s*dtype=[\w<'"]+(?=\)))|(?P<unread>[#'"])|\w+|\S""",
    re.DOTALL,
)
_QUOTE = "['\"\u2018\u2019\u201c\u201d]"
"""Office programs make quotes curly."""
_TURNS = re.compile(rf"\s*(?:array\()?\[?\s*\{{\s*{_QUOTE}")
_TURN_KEY = re.compile(rf"{_QUOTE}(role|content|from|value){_QUOTE}\s*:")


def printed_value(text: str) -> object:
    """Return the value that a text shows. numpy prints no commas in the outermost list, and `array(...)` inside it.

    Raises what `ast.literal_eval` raises.
    """
    parts = []
    ends_item = False
    end = 0
    for token in _TOKEN.finditer(text):
        if token["unread"] or text.startswith("...", token.start()):
            raise ValueError("a part of the text would not be read")
        parts.append(text[end : token.start()])
        if ends_item and token.start() > end and (token["string"] or token["array"] or token[0] in ("{", "[")):
            parts.append(",")
        parts.append("(" if token["array"] else "" if token["dtype"] else token[0])
        ends_item = bool(token["string"]) or token[0] in ("}", "]", ")")
        end = token.end()
    with warnings.catch_warnings(action="ignore"):  # Python warns about odd escapes in users' text
        return ast.literal_eval("".join([*parts, text[end:]]))


def looks_like_turns(text: str) -> bool:
    """Whether a text begins as a printed turn or list of turns does, however it goes on."""
    if not _TURNS.match(text):
        return False
    keys = set(_TURN_KEY.findall(text))
    return {"role", "content"} <= keys or {"from", "value"} <= keys
