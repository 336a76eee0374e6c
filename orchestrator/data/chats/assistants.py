"""Tells which assistant has exported a row, and reads it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orchestrator.data.chats.branch import Branch
from orchestrator.data.chats.chatgpt import chatgpt_branch, is_chatgpt
from orchestrator.data.chats.claude import claude_branch, is_claude
from orchestrator.data.chats.open_webui import is_open_webui, open_webui_branch
from orchestrator.data.chats.ratings import RatedDown
from orchestrator.data.errors import DataError

OPEN_WEBUI = "Open WebUI"
_KEYS = frozenset(("mapping", "chat_messages", "chat", "history", "snapshot"))


def assistant_of(row: Mapping[Any, Any]) -> str:
    """Return the name of the program whose export has such rows, or nothing."""
    if _KEYS.isdisjoint(row):
        return ""
    return "ChatGPT" if is_chatgpt(row) else "Claude" if is_claude(row) else OPEN_WEBUI * is_open_webui(row)


def branch_of(row: Mapping[Any, Any], place: str, rated_down: RatedDown) -> Branch:
    """Return the chat of a row for which `assistant_of` has a name. Raises DataError."""
    try:
        if is_chatgpt(row):
            return chatgpt_branch(row, rated_down)
        return claude_branch(row) if is_claude(row) else open_webui_branch(row)
    except (AttributeError, KeyError, TypeError) as error:
        raise DataError(
            f"{place} is not as {assistant_of(row)} writes a chat ({type(error).__name__}: {error}); export it again, "
            "or remove it."
        ) from error
