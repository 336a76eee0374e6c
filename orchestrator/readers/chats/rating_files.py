"""Reads the file beside the chats in which ChatGPT exports its ratings."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from orchestrator.conversations.ratings import is_down
from orchestrator.data.chats.assistants import RatedDown
from orchestrator.data.errors import DataError
from orchestrator.data.rows.limits import MAX_ROW_BYTES, MAX_VALUES


def read_ratings(content: bytes, path: str) -> RatedDown:
    """Return the answers that a file of ratings rates down. Raises DataError."""
    if len(content) > MAX_ROW_BYTES or sum(map(content.count, (b",", b"[", b"{"))) > MAX_VALUES:
        raise DataError(
            f"{path} has more than {MAX_ROW_BYTES >> 20} MiB or {MAX_VALUES // 2:,} values, which is the limit of "
            "ratings; export it again, or remove it."
        )
    try:
        return _rated_down_in(json.loads(content) if content.strip() else [])
    except ValueError, TypeError, AttributeError, RecursionError:
        raise DataError(
            f"{path} does not have ratings as ChatGPT writes them; export it again, or remove it."
        ) from None


def _rated_down_in(feedback: Iterable[Mapping[str, Any]]) -> RatedDown:
    """Return what the entries of ChatGPT's `message_feedback.json` rate down."""
    found: dict[str, frozenset[str]] = {}
    for entry in filter(is_down, feedback):
        chat = str(entry.get("conversation_id"))
        found[chat] = found.get(chat, frozenset()) | {str(entry.get("message_id") or entry.get("id"))}
    return found
