"""Describes where each tensor lies in the flat vector that the replicas of a stage average. Does not import torch.

The layout follows from the settings alone, so a process without the model can compute it. The order must be that of the
engine's `Accumulator`.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

from sharding.codecs.formats import Direction, message_format
from sharding.config import DENSE, CodecConfig, ModelConfig
from sharding.plan.partition import StageSpec
from sharding.plan.presets import adapted_matrices, block_matrices, table_width
from sharding.pretrained.names import is_adapter
from sharding.pretrained.stage_tensors import parameter_shapes

Rows = tuple[int, int]
"""A number of rows, and the values of each."""


@dataclass(frozen=True)
class GradientLayout:
    """The trained parameters in the order of the module, and then the sums from which the codecs learn."""

    tensors: tuple[Rows, ...] = ()
    """Each tensor counts as one row, `(1, size)`. Only embedding and head are `(vocabulary, width)`, because the
    magnitude of their rows varies with the frequency of the tokens."""
    sums: int = 0

    @property
    def parameters(self) -> int:
        """Values before the sums."""
        return sum(rows * width for rows, width in self.tensors)

    @property
    def length(self) -> int:
        """Values of the vector."""
        return self.parameters + self.sums

    def of_length(self, length: int) -> GradientLayout:
        """Return this layout if it has that length; else that of a single tensor, as simulated stages have it."""
        return self if length == self.length else GradientLayout(((1, length),))


def gradient_layout(model: ModelConfig, stage: StageSpec, codec: CodecConfig = DENSE) -> GradientLayout:
    """Return the layout of a stage's vector."""
    tensors = _described_tensors(model, stage) if model.generic or model.custom else _own_tensors(model, stage)
    if model.lora_rank and model.trained_tokens:
        rows = (len(model.trained_tokens), table_width(model))
        tensors = [rows] * stage.embedding + tensors + [rows] * stage.head
    if model.ends is not None:
        tensors = tensors + [(1, size) for size in model.ends.sizes(is_first=stage.embedding, is_last=stage.head)]
    return GradientLayout(tuple(tensors), codec_sums(model, stage, codec))


def codec_sums(model: ModelConfig, stage: StageSpec, codec: CodecConfig) -> int:
    """Return the number of sums from which a stage's codecs learn."""
    ends = [] if stage.embedding else [stage.index - 1]
    if not stage.head:
        ends.append(stage.index)
    formats = [message_format(codec.at(end), model, direction) for end in ends for direction in Direction]
    return sum(format_.sums(model.vocab_size) for format_ in formats)


@lru_cache(maxsize=1024)
def _described_tensors(model: ModelConfig, stage: StageSpec) -> list[Rows]:
    """Return the trained tensors of a transformers architecture or a custom block, from their measured shapes."""
    return [
        (shape[0], shape[1]) if len(shape) == 2 and not name.startswith("layers.") else (1, math.prod(shape))
        for name, shape in parameter_shapes(model, stage).items()
        if is_adapter(name) or not model.lora_rank
    ]


def _own_tensors(model: ModelConfig, stage: StageSpec) -> list[Rows]:
    """Return the built-in decoder's trained tensors. Only the first stage has the embedding, and the last the head."""
    vocabulary = (model.vocab_size, model.hidden_size)
    tensors = [(1, size) for size in _block_sizes(model)] * len(stage.layers)
    if not model.lora_rank:
        tensors = [vocabulary] * stage.embedding + tensors + [(1, model.hidden_size), vocabulary] * stage.head
    return tensors


def _block_sizes(model: ModelConfig) -> list[int]:
    """Return the number of values of each trained tensor of a decoder block."""
    if model.block_sizes:
        return model.block_sizes
    matrices = block_matrices(model)
    if model.lora_rank:
        return [model.lora_rank * side for name in adapted_matrices(model) for side in reversed(matrices[name])]
    sizes = [model.hidden_size]  # the attention's norm
    for name, (outputs, inputs) in matrices.items():
        sizes.append(outputs * inputs)
        if model.family == "qwen2" and name in ("q_proj", "k_proj", "v_proj"):
            sizes.append(outputs)  # the bias
        if name == "o_proj":
            if model.family == "qwen3":
                sizes += [model.head_size] * 2  # the norms of queries and keys
            sizes.append(model.hidden_size)  # the feed-forward's norm
    return sizes
