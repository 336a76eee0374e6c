"""How a run is split and what travels between its parts, for its first lines and for `tessera status`."""

from __future__ import annotations

from collections import defaultdict

from sharding.codecs.formats import codec_method
from sharding.config import CodecConfig


def counted(number: int, noun: str) -> str:
    """Return `1 stage` or `2 stages`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def describe_boundaries(codec: CodecConfig, stages: int, model_type: str) -> str:
    """Return the codec of all boundaries, or of each if they differ."""
    if stages == 1:
        return "none, since there is one stage"
    boundaries = defaultdict(list)
    for boundary in range(stages - 1):
        boundaries[_describe_codec(codec.at(boundary), model_type)].append(f"{boundary}→{boundary + 1}")
    if len(boundaries) == 1:
        return next(iter(boundaries))
    return "; ".join(f"{text} at {', '.join(places)}" for text, places in boundaries.items())


def _describe_codec(codec: CodecConfig, model_type: str) -> str:
    method = codec_method(codec.name)
    if method.has_code_types:
        return f"{codec.name} ({codec.forward} activations, {codec.backward} gradients)"
    if method.sends_all_values:
        return f"{codec.name} ({model_type if codec.dtype == 'model' else codec.dtype})"
    if method.has_ratio and codec.bits:
        return f"{codec.name} ({codec.bits:g} bits)"
    if method.has_ratio:
        return f"{codec.name} ({codec.ratio:g} times fewer bytes than bf16)"
    return f"{codec.name} (custom)"
