"""A control of the study: nothing is compressed, but each stage gets the ids of the last tokens, as with `transform`.

These ids help a short training by themselves. The loss of this control shows by how much.
"""

from __future__ import annotations

import numpy as np
from torch import Tensor, nn

from benchmarks.codecs.training import STAGES, StatelessCodec, StudySize
from sharding.codecs.coefficients.filling import filling
from sharding.codecs.formats import token_dtype
from sharding.config import ModelConfig
from sharding.model.interface import StageModule
from sharding.plan.partition import partition


def insert_ids(whole: StageModule, model: ModelConfig, size: StudySize) -> StatelessCodec:
    """Add to the activations at every boundary what `transform` fills its missing channels with."""
    current: dict[str, Tensor] = {}

    def remember(_embedding: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        current["filling"] = filling(inputs[0][:, 1:], model.hidden_size)

    def add(_block: nn.Module, _inputs: object, x_BTD: Tensor) -> Tensor:
        return x_BTD + current["filling"]

    assert whole.embedding is not None
    whole.embedding.register_forward_pre_hook(remember)
    for stage in partition(model, STAGES)[:-1]:
        whole.layers[str(stage.last_layer - 1)].register_forward_hook(add)
    ids = np.dtype(token_dtype(model.vocab_size)).itemsize
    return StatelessCodec(ids + 4 * model.hidden_size, 4 * model.hidden_size)
