"""The boundaries that are a part of a model, because `transform` replaces channels there. Does not import torch."""

from __future__ import annotations

from sharding.codecs.formats import Direction, TransformFormat, message_format
from sharding.config import CodecConfig, LayoutConfig, ModelConfig
from sharding.plan.partition import partition


def model_boundaries(model: ModelConfig, codec: CodecConfig, layout: LayoutConfig) -> dict[int, TransformFormat]:
    """Return the format of each boundary with `transform`, by the layer before it; none if no channel is replaced."""
    formats = [message_format(codec.at(number), model, Direction.FORWARD) for number in range(layout.stages - 1)]
    transforms = {number: one for number, one in enumerate(formats) if isinstance(one, TransformFormat)}
    if all(one.kept == one.width for one in transforms.values()):
        return {}
    stages = partition(model, layout.stages, layout.layers_per_stage)
    return {stages[number].last_layer - 1: one for number, one in transforms.items()}
