"""The keys by which trainers say that a row, a turn or a part is not to be learned, or that it has other media."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

LEARNS = frozenset(
    [
        "weight",
        "label",
        "kto_tag",
        "train",
        "training",
        "trainable",
        "learn",
        "loss",
        "loss_mask",
        "loss_scale",
        "loss_weight",
        "step_loss_mask",
    ]
)
"""These keys say with a false value or 0 that something is not to be learned."""
SKIPS = frozenset(("mask", "masked"))
"""The keys whose true value says that a turn is not learned."""
DETAILS = frozenset(("train_detail", "train_details", "training_detail"))
"""The keys that have a list of such marks for ranges of a turn's characters."""
MEDIA = frozenset(
    f"{medium}{ending}"
    for medium in ("image", "video", "audio")
    for ending in ("", "s", "_url", "_urls", "_path", "_paths")
)
_SHOWN_PICTURE = re.compile(r"\]\(data:image/[\w.+-]+;base64,[A-Za-z0-9+/]{64}")
_TRUTHS = dict.fromkeys(("true", "1", "1.0", "yes"), True) | dict.fromkeys(("false", "0", "0.0", "no"), False)


def marks_in(thing: Mapping[Any, Any]) -> dict[str, bool]:
    """Return the keys that say whether to learn something, with what they say. Other values than truths say nothing."""
    found = {}
    for key, value in thing.items():
        if key in DETAILS and isinstance(value, list):
            found[key] = all(all(marks_in(one).values()) for one in value if isinstance(one, Mapping))
        elif (key in LEARNS or key in SKIPS) and (truth := _TRUTHS.get(str(value).strip().lower())) is not None:
            found[key] = truth == (key in LEARNS)
    return found


def medium_in(thing: Mapping[Any, Any]) -> str:
    """Return a key that brings an image, a sound or a video, or nothing."""
    return next((key for key, value in thing.items() if key in MEDIA and not is_empty(value)), "")


def shows_picture(turn: Mapping[Any, Any]) -> bool:
    """Whether a turn has a picture among its `files`, as Open WebUI writes them, or in its Markdown."""
    files = turn.get("files")
    for file in files if isinstance(files, list) else ():
        if isinstance(file, Mapping) and any(
            str(file.get(key)).startswith("image") for key in ("type", "content_type")
        ):
            return True
    text = turn.get("content", turn.get("value"))
    return isinstance(text, str) and bool(_SHOWN_PICTURE.search(text))


def is_empty(value: object) -> bool:
    """Whether a value says nothing. Tables have empty texts for that, and pandas has NaN."""
    return value is None or value != value or value in ("", "[]", [], {})
