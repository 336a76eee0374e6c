"""Says whether the context parallel ranks of a stage divide its messages by tokens. Does not import torch."""

from __future__ import annotations

from sharding.codecs.formats import Direction, message_format
from sharding.config import CodecConfig, ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.partition import StageSpec


def travels_by_token(codec: CodecConfig, model: ModelConfig, stage: StageSpec) -> bool:
    """Whether each context parallel rank of a stage receives and sends only its own tokens.

    If not, a codec needs whole rows. Then all these ranks decode and encode the same messages, and the first one sends.
    """
    boundaries = [] if stage.embedding else [stage.index - 1]
    if not stage.head:
        boundaries.append(stage.index)
    return all(
        message_format(codec.at(number), model, direction).is_by_token
        for number in boundaries
        for direction in Direction
    )


def sending_ranks(local: LocalConfig, codec: CodecConfig, model: ModelConfig, stage: StageSpec) -> range:
    """Return the ranks whose results together are a stage's message, in the order of their rows and tokens."""
    if local.context_parallel == 1 or travels_by_token(codec, model, stage):
        return range(0, local.world_size, local.tensor_parallel)
    return range(0, local.world_size, local.tensor_parallel * local.context_parallel)
