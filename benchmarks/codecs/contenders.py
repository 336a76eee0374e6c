"""The codecs that the study compares."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial

import numpy as np
from torch import Tensor

from benchmarks.codecs.bottleneck import insert_bottlenecks
from benchmarks.codecs.dense_with_ids import insert_ids
from benchmarks.codecs.subspace import SubspaceCodec
from benchmarks.codecs.training import STAGES, Insert, StudySize
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.formats import Direction, boundary_bytes_per_token, token_dtype
from sharding.codecs.whole_model import Crossings
from sharding.config import DENSE, CodecConfig, ModelConfig
from sharding.model.interface import StageModule
from sharding.plan.partition import partition

DENSE_NAME = "dense"
SUBSPACE = "subspace-16x"
SUBSPACE_QUANTIZED = "subspace-quantized-16x"
BOTTLENECK = "bottleneck-16x"
DENSE_WITH_IDS = "dense-with-ids"
CONTROLS = frozenset({BOTTLENECK, DENSE_WITH_IDS, SUBSPACE, SUBSPACE_QUANTIZED})
"""What runs cannot use, for comparison."""


class ConfiguredCodec:
    """A codec that runs can use, at every boundary of a model. With `ids_count`, its ratio includes the token ids."""

    def __init__(
        self, whole: StageModule, model: ModelConfig, size: StudySize, codec: CodecConfig, ids_count: bool = True
    ) -> None:
        ids = np.dtype(token_dtype(model.vocab_size)).itemsize
        dense = 2 * 2 * model.hidden_size
        if ids_count:
            codec = dataclasses.replace(codec, ratio=dense / (dense / codec.ratio - ids))
        self._crossings = Crossings(whole, partition(model, STAGES), build_boundaries(codec, model, STAGES))
        forward, backward = (boundary_bytes_per_token(codec, model, way, size.seq_len) for way in Direction)
        self._bytes_per_token = ids + forward, backward

    def bytes_per_token(self) -> tuple[float, float]:
        """Return the bytes of activations with their token ids, and of gradients."""
        return self._bytes_per_token

    def begin_step(self, step: int) -> None:
        """Learn from the messages of the last step, if both sides of a boundary do."""
        self._crossings.finish_step()

    def state(self) -> list[Tensor]:
        """Return what both sides of the boundaries have learned."""
        return [one.state for one in self._crossings.predictions]

    def load(self, state: Sequence[Tensor]) -> None:
        """Learn the same again."""
        for one, learned in zip(self._crossings.predictions, state, strict=True):
            one.load(learned)


CONFIGURED: dict[str, CodecConfig] = {
    DENSE_NAME: DENSE,
    "int8": CodecConfig("quantized"),
    "int4": CodecConfig("quantized", forward="int4", backward="int4"),
    "transform-4x": CodecConfig(name="transform", ratio=4),
    "transform-16x": CodecConfig(name="transform", ratio=16),
    "transform-64x": CodecConfig(name="transform", ratio=64),
}
"""Codecs that runs can use, by their name in the study."""
CODECS: dict[str, Insert] = {
    **{name: partial(ConfiguredCodec, codec=codec) for name, codec in CONFIGURED.items()},
    BOTTLENECK: partial(insert_bottlenecks, ratio=16),
    DENSE_WITH_IDS: insert_ids,
    SUBSPACE: partial(SubspaceCodec, bits=None, ratio=16),
    SUBSPACE_QUANTIZED: partial(SubspaceCodec, bits=4.0, ratio=16),
}
SELECTED = (DENSE_NAME, "transform-4x", "transform-16x", "transform-64x", SUBSPACE, SUBSPACE_QUANTIZED, DENSE_WITH_IDS)
"""Codecs that are compared if none are named: the best for each ratio, and the controls."""
FIRST_SEED_ONLY = frozenset({DENSE_WITH_IDS})
"""Those of `SELECTED` that are no codec, and only explain the results of the others."""
