"""The messages that the manual's tables explain are those of the code."""

from __future__ import annotations

import ast
import re
from functools import cache

import pytest

from tests.docs.pages import GUIDES, REFERENCE
from tests.shape.modules import load

_MANUAL = "".join(page.read_text() for page in (*GUIDES, *REFERENCE))
_TABLES = re.findall(r"^\| message \| what to do \|\n(?:\|.*\n)+", _MANUAL, re.MULTILINE)
ROWS = re.findall(r"^\| `([^`]+)`", "".join(_TABLES), re.MULTILINE)
_MARKUP = re.compile(r"\[/?[a-z ]*\]")


@cache
def texts() -> set[str]:
    """All texts in the code; each value that an f-string inserts is `…`."""
    found = []
    for module in load().values():
        for node in ast.walk(module.tree):
            if isinstance(node, ast.JoinedStr):
                parts = [part.value if isinstance(part, ast.Constant) else "…" for part in node.values]
                found.append("".join(map(str, parts)))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                found.append(node.value)
    return {_MARKUP.sub("", text.replace("\n", " ")) for text in found}


@pytest.mark.parametrize("message", ROWS)
def test_an_explained_message_exists(message: str) -> None:
    pattern = ".*".join(map(re.escape, message.split("…")))
    longest = max(message.split("…"), key=len)
    assert any(longest in text and re.search(pattern, text) for text in texts()), (
        "no text of the code is like this message"
    )


def test_the_manual_explains_messages() -> None:
    assert len(ROWS) > 15
