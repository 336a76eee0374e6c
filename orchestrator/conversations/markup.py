"""Removes what chat programs write into the text of an answer for their own display."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Callable
from contextlib import suppress

MARKUP = "a chat program's markup"

_CODE = r"(?P<code>^ {0,3}```[^`\n]*+\n.*?(?:^ {0,3}```|\Z)|`[^`\n]++`)"
"""An answer may explain such markup, and then shows it as code."""


def _outside_code(pattern: str) -> re.Pattern[str]:
    return re.compile(f"{pattern}|{_CODE}", re.DOTALL | re.MULTILINE)


_DETAILS = _outside_code(
    r'<details type="(?P<type>reasoning|tool_calls|code_interpreter)"(?:"[^"]*+"|[^">])*+>\s*+'
    r"(?:<summary>[^\n]{0,500}?</summary>)?(?P<inside>.*?)(?:</details>\s*+|\Z)"
)
_SOURCE_NUMBER = _outside_code(r" ?\[\d{1,3}(?:, ?\d{1,3})*\](?!\()")
_QUOTED = re.compile(r"^> ?", re.MULTILINE)

# ChatGPT writes a widget as its kind and its arguments, between characters of Unicode's private area.
_WIDGET = re.compile("( ?)\ue200([^\ue200\ue201]*+)\ue201?")
_CITATION = re.compile(" ?【[^【】†]{0,40}†[^【】]{0,200}】|[\ue201-\ue206]")
_SANDBOX_LINK = re.compile(r"!?\[([^\[\]]*+)\]\(sandbox:[^()]*+\)")

_CLAUDE = re.compile(
    r"<antThinking>.*?(?:</antThinking>\s*|\Z)|<antArtifact\b[^<>]*+>\n?|\n?</antArtifact>"
    r"|```\nThis block is not supported on your current device yet\.\n```\s*",
    re.DOTALL,
)


def _replaced(pattern: re.Pattern[str], text: str, by: Callable[[re.Match[str]], str]) -> str:
    return pattern.sub(lambda found: found["code"] or by(found), text)


def without_details(answer: str) -> tuple[str, str]:
    """Return an answer without the blocks in which Open WebUI folds reasoning and tools away, and that reasoning."""
    if '<details type="' not in answer:
        return answer, ""
    thoughts = []

    def take(block: re.Match[str]) -> str:
        if block["type"] == "reasoning":
            thoughts.append(html.unescape(_QUOTED.sub("", block["inside"])).strip())
        return ""

    plain = _replaced(_DETAILS, answer, take)
    return (answer if plain == answer else plain.strip()), "\n\n".join(thoughts)


def without_source_numbers(answer: str) -> str:
    """Return an answer without marks such as [1], which refer to sources that only Open WebUI shows."""
    return _replaced(_SOURCE_NUMBER, answer, lambda _: "")


def without_chatgpt_marks(answer: str) -> str:
    """Return an answer without citations and widgets. Names and links keep the words that were shown."""
    return _SANDBOX_LINK.sub(r"\1", _CITATION.sub("", _WIDGET.sub(_shown_words, answer)))


def _shown_words(widget: re.Match[str]) -> str:
    kind, _, rest = widget[2].partition("\ue202")
    first = rest.partition("\ue202")[0]
    if kind in ("url", "link_title", "video"):
        return widget[1] + first
    if kind.endswith("entity"):
        with suppress(ValueError, LookupError, TypeError):
            return f"{widget[1]}{json.loads(first)[1]}"  # the sort of thing, its name, a description
        return widget[1] + first
    return ""


def without_claude_marks(answer: str) -> str:
    """Return an answer without Claude's tags and placeholders. The content of an artifact stays."""
    return _CLAUDE.sub("", answer)
