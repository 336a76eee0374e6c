"""Reads the lists and objects that Python and numpy have printed into the cells of a table. Nothing is evaluated."""

from __future__ import annotations

import ast
import json
import re
import warnings
from typing import Any

_TOKEN = re.compile(
    r"""(?P<string>'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+")"""
    r"""|(?P<array>array\()|(?P<dtype>,\s*dtype=[\w<'"]+(?=\)))|(?P<unread>[#'"])|\w+|\S""",
    re.DOTALL,
)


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
        # Only white space separates two items here, so insert the comma that numpy has left out.
        if ends_item and token.start() > end and (token["string"] or token["array"] or token[0] in ("{", "[")):
            parts.append(",")
        if token["array"]:
            parts.append("(")
        elif token["dtype"]:
            parts.append("")
        else:
            parts.append(token[0])
        ends_item = bool(token["string"]) or token[0] in ("}", "]", ")")
        end = token.end()
    with warnings.catch_warnings(action="ignore"):  # Python warns about odd escapes in users' text
        return ast.literal_eval("".join([*parts, text[end:]]))


def parsed(value: object, brackets: str = "[{") -> Any:
    """Return the list or object that a text has as JSON, or as Python or numpy print it; else the value itself."""
    if not (isinstance(value, str) and value.lstrip().startswith(tuple(brackets))):
        return value
    for parse in (json.loads, printed_value):
        try:
            return parse(value.strip())
        except ValueError, TypeError, SyntaxError, RecursionError, MemoryError:
            continue
    return value


def parsed_list(value: object) -> object:
    """Return the list that a table's cell has as JSON, or as pandas writes it; any other value as it is."""
    return parsed(value, "[")
