"""Recognises the answers that a user has rated down."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

RATED_DOWN = "that is rated down"

_KEYS = ("annotation", "feedback", "chat_feedback", "rating")
_DOWN = frozenset(("-1", "-1.0", "thumbsdown", "downvote", "dislike"))


def is_down(rating: object) -> bool:
    """Whether a rating, or an object with one, says that an answer is bad."""
    if isinstance(rating, Mapping):
        rating = rating.get("rating", rating.get("type"))
    return isinstance(rating, str | int | float) and str(rating).lower().replace("_", "") in _DOWN


def is_rated_down(message: Mapping[str, Any]) -> bool:
    """Whether a message carries such a rating."""
    return any(is_down(message[key]) for key in _KEYS if key in message)
