"""Generation with a stage of custom blocks. All sequences of a batch pass a block together, as one row.

`BlockRunner` keeps them apart where tokens meet.

Legend: R rows, D hidden size, W channels at a boundary.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Mapping, Sequence

from torch import Tensor

from sharding.config import ModelConfig
from sharding.generation.generic_layers import ModuleWeights
from sharding.generation.layers import Span
from sharding.generation.own_layers import all_logits, filled
from sharding.model.kv_cache import KVCache, growing_attention
from sharding.parallel.group import TensorParallelGroup


class CustomBlockLayers:
    """Implements `CachedLayers` for one rank of tensor parallelism. `StageDecoder` explains the arguments."""

    def __init__(self, model: ModelConfig, group: TensorParallelGroup, kept: Mapping[int, int]) -> None:
        self._model = model
        self._group = group
        self._kept = kept
        self._caches: defaultdict[int, KVCache] = defaultdict(KVCache)

    def forward(self, weights: ModuleWeights, spans: Sequence[Span], ids_R: Tensor, x_RW: Tensor | None) -> Tensor:
        """See `CachedLayers`."""
        stage = weights.module
        if x_RW is None:
            assert stage.embedding is not None
            x_RW = stage.embedding.forward(ids_R)
        for layer, block in stage.layers.items():
            caches = [(span.rows, self._caches[span.slot].layers[layer]) for span in spans]
            for span, (_, cache) in zip(spans, caches, strict=True):
                cache.tokens = span.first
            with growing_attention():
                y_1RD: Tensor = block(filled(x_RW, spans, self._model.hidden_size)[None], cache=caches)
            x_RW = y_1RD[0, :, : self._kept.get(int(layer))]
        return x_RW

    def logits(self, weights: ModuleWeights, x_RD: Tensor) -> Tensor:
        """See `CachedLayers`."""
        stage = weights.module
        assert stage.norm is not None and stage.head is not None
        return all_logits(stage.head.forward(stage.norm(x_RD)), self._model.vocab_size, self._group)

    def copy(self, source: int, slot: int, tokens: int) -> None:
        """See `CachedLayers`."""
        self._caches[slot] = copy.deepcopy(self._caches[source])

    def free(self, slot: int) -> None:
        """See `CachedLayers`."""
        self._caches.pop(slot, None)
