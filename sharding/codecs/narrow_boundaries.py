"""The boundaries that are a part of a model, because `transform` replaces channels there. Does not import torch.

At high ratios, that codec sends only some channels, and the receiver fills in the others. The model is trained with
this replacement, so it must be applied wherever the model computes later.
"""

from __future__ import annotations

from sharding.codecs.formats import Direction, TransformFormat, message_format
from sharding.config import CodecConfig, LayoutConfig, ModelConfig
from sharding.plan.partition import partition


def model_boundaries(model: ModelConfig, codec: CodecConfig, layout: LayoutConfig) -> dict[int, TransformFormat]:
    """Return the format of each boundary with `transform`, by the layer before it; none if no channel is replaced."""
    formats = [message_format(codec.at(number), model, Direction.FORWARD) for number in range(layout.stages - 1)]
    transforms = {number: format_ for number, format_ in enumerate(formats) if isinstance(format_, TransformFormat)}
    if all(format_.kept == format_.width for format_ in transforms.values()):
        return {}
    stages = partition(model, layout.stages, layout.layers_per_stage)
    return {stages[number].last_layer - 1: format_ for number, format_ in transforms.items()}
