"""The table of assistants whose exported chats are read: how a row of each is recognised, and its reader."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from orchestrator.data.chats.branch import Branch
from orchestrator.data.chats.ratings import RatedDown
from orchestrator.data.errors import DataError
from sharding.extensions import Hook

OPEN_WEBUI = "Open WebUI"
_KEYS = frozenset(("mapping", "chat_messages", "chat", "history", "snapshot"))
"""Every chat has one of these keys. Ruling the others out at once keeps a corpus of ordinary rows fast."""


@dataclass(frozen=True)
class _Assistant:
    recognises: Callable[[Mapping[Any, Any]], bool]
    reader: Hook[Callable[[Mapping[Any, Any], RatedDown], Branch]]
    """Reads a row with the ratings of its export. It is imported for the first such chat."""


def assistant_of(row: Mapping[Any, Any]) -> str:
    """Return the name of the program whose export has such rows, or nothing."""
    if _KEYS.isdisjoint(row):
        return ""
    return next((name for name, assistant in _ASSISTANTS.items() if assistant.recognises(row)), "")


def branch_of(row: Mapping[Any, Any], place: str, rated_down: RatedDown) -> Branch:
    """Return the chat of a row for which `assistant_of` has a name. Raises DataError."""
    name = assistant_of(row)
    read = _ASSISTANTS[name].reader.require(f"{place}, which is a chat of {name},")
    try:
        return read(row, rated_down)
    except (AttributeError, KeyError, TypeError) as error:
        raise DataError(
            f"{place} is not as {name} writes a chat ({type(error).__name__}: {error}); export it again, or remove it."
        ) from error


def _is_chatgpt(row: Mapping[Any, Any]) -> bool:
    nodes = row.get("mapping")
    if not isinstance(nodes, Mapping):
        return False
    return "current_node" in row or any(isinstance(node, Mapping) and "message" in node for node in nodes.values())


def _is_claude(row: Mapping[Any, Any]) -> bool:
    messages = row.get("chat_messages")
    return isinstance(messages, list) and all(
        isinstance(message, Mapping) and "sender" in message and "role" not in message for message in messages
    )


def _is_open_webui(row: Mapping[Any, Any]) -> bool:
    return is_feedback_row(row) or bool(tree_of(chat_in(row)))


def is_feedback_row(row: Mapping[Any, Any]) -> bool:
    """Whether a row is of Open WebUI's export of feedback."""
    return "snapshot" in row and isinstance(row.get("data"), Mapping) and "rating" in row["data"]


def chat_in(holder: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return Open WebUI's chat, which its exports wrap once or twice."""
    while isinstance(holder.get("chat"), Mapping):
        holder = holder["chat"]
    return holder


def tree_of(chat: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return the messages of all branches of Open WebUI's chat, by their ids."""
    history = chat.get("history")
    nodes = history.get("messages") if isinstance(history, Mapping) else None
    return nodes if isinstance(nodes, Mapping) else {}


_ASSISTANTS = {
    "ChatGPT": _Assistant(_is_chatgpt, Hook("orchestrator", "chats.chatgpt", "chatgpt_branch")),
    "Claude": _Assistant(_is_claude, Hook("orchestrator", "chats.claude", "claude_branch")),
    OPEN_WEBUI: _Assistant(_is_open_webui, Hook("orchestrator", "chats.open_webui", "open_webui_branch")),
}
