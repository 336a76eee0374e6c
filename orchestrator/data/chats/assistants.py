"""Recognises a row of JSON that is an exported chat with an assistant, so that `rows.py` hands it to the right reader.

ChatGPT       {"mapping": {ID: {"message": ...}}, "current_node": ID}
Claude        {"chat_messages": [{"sender": "human", ...}]}
Open WebUI    {"chat": {"history": {"messages": {ID: ...}}}}
its feedback  {"snapshot": ..., "data": {"rating": 1}}
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

RatedDown = Mapping[str, frozenset[str]]
"""The id of a chat -> the ids of the answers in it that its user has rated down."""

CHATGPT = "ChatGPT"
CLAUDE = "Claude"
OPEN_WEBUI = "Open WebUI"
_KEYS = frozenset(("mapping", "chat_messages", "chat", "history", "snapshot"))
"""Every chat has one of these keys. Ruling the others out at once keeps a corpus of ordinary rows fast."""


def assistant_of(row: Mapping[Any, Any]) -> str:
    """Return the name of the program whose export has such rows, or nothing."""
    if _KEYS.isdisjoint(row):
        return ""
    if _is_chatgpt(row):
        return CHATGPT
    if _is_claude(row):
        return CLAUDE
    return OPEN_WEBUI if _is_open_webui(row) else ""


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
