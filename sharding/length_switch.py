"""Finds the text length beyond which a model changes the rotary frequencies of all positions. No torch.

Dynamic NTK and LongRoPE do that. Keys that were cached for a shorter text are then no longer valid.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

_ORIGINAL = "original_max_position_embeddings"


@dataclass(frozen=True)
class LengthSwitch:
    """The length beyond which a model changes its rotary frequencies.

    Up to `length` tokens, a text can be computed in pieces. Beyond it, its earlier tokens depend on its length.
    """

    length: int
    is_gradual: bool
    """Whether the frequencies change with each further token (dynamic NTK), and not once (LongRoPE)."""


def length_switch(config: Mapping[str, Any]) -> LengthSwitch | None:
    """Return the first switch of the model with this config.json, if it has any."""
    text = config["text_config"] if isinstance(config.get("text_config"), Mapping) else config
    return min(_switches(text), key=lambda switch: switch.length, default=None)


def _switches(config: Mapping[str, Any]) -> Iterator[LengthSwitch]:
    scaling = config.get("rope_scaling") or config.get("rope_parameters")
    longest = config.get("max_position_embeddings")
    if not isinstance(scaling, Mapping):
        return
    for rotary in (scaling, *scaling.values()):  # kinds of layers may differ
        if not isinstance(rotary, Mapping):
            continue
        kind = str(rotary.get("rope_type") or rotary.get("type"))
        is_gradual = "dynamic" in kind
        length = longest if is_gradual else config.get(_ORIGINAL) or rotary.get(_ORIGINAL) or longest
        # Early files of Phi-3 have other names for LongRoPE.
        if (is_gradual or kind == "longrope" or "long_factor" in rotary) and isinstance(length, int):
            yield LengthSwitch(length, is_gradual)
