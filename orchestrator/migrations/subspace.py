"""Reads the settings of a model that was trained with `model.subspace`, which releases up to 0.12.0 had.

Its weights are those of a plain model in which some rows are zero, so it goes on learning in all channels.
But `transform` sent it without a loss at any ratio. Above `FULL_WIDTH_RATIO` that codec now replaces channels, which
would make another model of these weights. So the ratio is lowered to the highest one that sends all channels.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sharding.codecs.formats import FULL_WIDTH_RATIO

SUBSPACE = "model.subspace"


def has_subspace(settings: Mapping[str, Any]) -> bool:
    """Whether settings, by keys such as `train.steps`, confine the model. Their values may still be text."""
    return str(settings.get(SUBSPACE, 0)) != "0"


def sending_all_channels(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with ratios at which `transform` replaces no channel at any boundary."""
    widened = dict(settings)
    has_default_ratio = widened.get("codec.name") == "transform" and "codec.ratio" not in widened
    if has_default_ratio or _narrows(widened.get("codec.ratio")):
        widened["codec.ratio"] = float(FULL_WIDTH_RATIO)
    if isinstance(overrides := widened.get("codec.overrides"), list):
        widened["codec.overrides"] = [_widened(override) for override in overrides]
    return widened


def _widened(override: Any) -> Any:
    if isinstance(override, dict) and _narrows(override.get("ratio")):
        return override | {"ratio": float(FULL_WIDTH_RATIO)}
    return override


def _narrows(ratio: Any) -> bool:
    try:
        return float(ratio) > FULL_WIDTH_RATIO
    except TypeError, ValueError:  # the check of the config names a value that is no number
        return False
