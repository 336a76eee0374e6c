"""Brings messages into the form nearest to the client's in which a chat template writes the text of each.

Templates refuse a second system message or two user messages in a row, and some leave such a message out without a
word. Which form a template takes is found by trying it, with a mark in the place of each text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from typing import Any

from orchestrator.data.errors import DataError

Messages = list[dict[str, Any]]
_MARK = re.compile(r"text(\d+)mark")


def mark_of(number: int) -> str:
    """Return what stands for the text of a request's message while the forms are tried."""
    return f"text{number}mark"


def left_out(marked: Messages, render: Callable[[Messages], str]) -> list[int] | None:
    """Return the numbers of the marks that a template does not write, or None if it refuses the messages."""
    try:
        written = set(_MARK.findall(render(marked)))
    except DataError:
        return None
    return [int(one) for message in marked for one in _MARK.findall(message["content"]) if one not in written]


def forms(messages: Messages) -> Iterator[Messages]:
    """Yield the messages as they are, and then more and more changed. All texts stay, in their order."""
    for change in (list, _one_system, _alternating, _user_first, _no_system):
        messages = change(messages)
        yield messages
        yield _texts_before_calls(messages)


def _joined(messages: Sequence[dict[str, Any]], role: str) -> dict[str, Any]:
    text = "\n\n".join(filter(None, (one["content"] for one in messages)))
    return {name: value for one in messages for name, value in one.items()} | {"role": role, "content": text}


def _one_system(messages: Messages) -> Messages:
    """A later system message becomes the user's. Moving it to the front would spoil the cache of all earlier turns."""
    first = list(takewhile(lambda one: one["role"] == "system", messages))
    rest = [one | {"role": "user"} if one["role"] == "system" else one for one in messages[len(first) :]]
    return [_joined(first, "system"), *rest] if first else rest


def _alternating(messages: Messages) -> Messages:
    runs: list[Messages] = []
    for one in messages:
        last = runs[-1][-1] if runs else {}
        if last.get("role") == one["role"] != "tool" and not last.get("tool_calls"):
            runs[-1].append(one)
        else:
            runs.append([one])
    return [_joined(run, run[0]["role"]) for run in runs]


def _user_first(messages: Messages) -> Messages:
    """Front ends let the assistant greet first."""
    place = int(messages[0]["role"] == "system")
    if messages[place:] and messages[place]["role"] == "user":
        return messages
    return [*messages[:place], {"role": "user", "content": ""}, *messages[place:]]


def _no_system(messages: Messages) -> Messages:
    return _alternating([one | {"role": "user"} if one["role"] == "system" else one for one in messages])


def _texts_before_calls(messages: Messages) -> Messages:
    """Llama 3's template writes only the call of a message that also has a text."""
    apart = []
    for one in messages:
        if one.get("tool_calls") and one["content"]:
            apart += [{"role": one["role"], "content": one["content"]}, one | {"content": ""}]
        else:
            apart.append(one)
    return apart
