"""Generation with a stage of transformers' modules.

Sequences share a pass if the model's cache has only keys and values, and the model follows the positions that it is
given. Otherwise, as with recurrent layers, each sequence has its own cache and its own pass.

Legend: R rows, B sequences of a pass, T new tokens of each, W channels at a boundary, D hidden size.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor, nn

from sharding.config import ModelConfig
from sharding.engine.host_copies import copy_values
from sharding.generation.layers import Span
from sharding.generation.weights import DecoderWeights
from sharding.generic.generic_stage import GenericStage
from sharding.model.interface import PassContext
from sharding.model.kv_cache import KVCache, growing_attention
from sharding.model.loading import Values, freeze, load_slice
from sharding.model.own_block import block_with_buffers, with_values
from sharding.model.stage import empty_stage
from sharding.parallel.frozen import FrozenMatrix
from sharding.parallel.group import TensorParallelGroup
from sharding.parallel.slices import parameter_slices
from sharding.plan.partition import StageSpec

if TYPE_CHECKING:
    from sharding.generation.pooled_cache import PooledCache

PADDED_TOKENS = 1 << 15
"""A pass gathers one layer's cache of at most this many tokens, with the padding, unless it has a single sequence."""


class ModuleWeights:
    """One version of a stage's weights, held by a module. It has the arguments and methods of `DecoderWeights`."""

    def __init__(
        self,
        model: ModelConfig,
        stage: StageSpec,
        group: TensorParallelGroup,
        device: str,
        frozen: ModuleWeights | None = None,
        matrices: Mapping[str, FrozenMatrix] | None = None,
    ) -> None:
        self._settings = (model, stage, group, device)
        self._matrices = matrices or {}
        self.module = empty_stage(model, stage, device, group)
        self.slices = parameter_slices(self.module)
        self.trained = [name for name, one in self.module.named_parameters() if one.requires_grad]
        for name, matrix in self._matrices.items():
            freeze(self.module.get_submodule(name.removesuffix(".weight")), matrix, device)
        self.tensors: dict[str, Tensor] = {}
        for name, empty in list(self.module.named_parameters()):
            if frozen is None or empty.requires_grad:
                self.tensors[name] = torch.zeros(empty.shape, dtype=empty.dtype, device=device)
            else:
                self.tensors[name] = frozen.tensors[name]
            owner, _, attribute = name.rpartition(".")
            setattr(self.module.get_submodule(owner), attribute, nn.Parameter(self.tensors[name], requires_grad=False))
        for layer in stage.layers if model.block else ():
            prefix = f"layers.{layer}."
            own = {name.removeprefix(prefix): one for name, one in self.tensors.items() if name.startswith(prefix)}
            self.module.layers[str(layer)] = with_values(block_with_buffers(model, layer, group), own)
            for name, parameter in self.module.layers[str(layer)].named_parameters(prefix[:-1]):
                self.tensors[name] = parameter.detach()  # cuDNN's recurrent layers move theirs
        self._base: ModuleWeights | None = None

    def load(self, name: str, whole: Tensor) -> None:
        """Take this rank's slice of a whole parameter."""
        copy_values(self.tensors[name], self.slices[name].of(whole))

    def load_frozen(self, value: Values) -> None:
        """Load the parameters that training does not change."""
        for name in sorted(self.tensors.keys() - set(self.trained)):
            load_slice(self.tensors[name], name, self.slices[name], value)

    def base(self) -> ModuleWeights:
        """Return the pretrained model of a run with LoRA: the same frozen weights, with adapters of zeros."""
        if not self._settings[0].lora_rank:
            return self
        with torch.inference_mode(False):
            self._base = self._base or ModuleWeights(*self._settings, self, self._matrices)
        return self._base


StageWeights = DecoderWeights | ModuleWeights


def weights_class(model: ModelConfig) -> Callable[..., StageWeights]:
    """Return what holds the weights of a model's stage for generation."""
    return ModuleWeights if model.generic or model.block else DecoderWeights


class ModuleLayers:
    """The `CachedLayers` for `ModuleWeights`."""

    def __init__(self) -> None:
        self._caches: dict[int, KVCache] = {}

    def forward(self, weights: ModuleWeights, spans: Sequence[Span], ids_R: Tensor, x_RW: Tensor | None) -> Tensor:
        """Return the rows for the next stage, or for the head."""
        given = ids_R if x_RW is None else x_RW
        outputs = []
        with growing_attention():
            for span in spans:
                cache = self._caches.setdefault(span.slot, KVCache())
                for held in cache.stages.values():
                    held.crop(span.first)
                outputs.append(weights.module.hidden(given[None, span.rows], cache)[0])
        return torch.cat(outputs)

    def logits(self, weights: ModuleWeights, x_RD: Tensor) -> Tensor:
        """Return the logits of some of these rows, in fp32."""
        return _logits(weights, x_RD)

    def copy(self, source: int, slot: int, tokens: int) -> None:
        """Give a new slot a copy of another slot's cache."""
        self._caches[slot] = copy.deepcopy(self._caches[source])

    def free(self, slot: int) -> None:
        """Drop the cache of a slot, if it has one."""
        self._caches.pop(slot, None)


class BatchedModuleLayers:
    """The `CachedLayers` for `ModuleWeights` of a model that `shares_passes`. It computes these layers."""

    def __init__(self, layers: range) -> None:
        self._layers = layers
        self._cache: PooledCache | None = None
        self.limit = 0
        """The number of tokens for which the cache may make room in advance; 0 for any."""

    def forward(self, weights: ModuleWeights, spans: Sequence[Span], ids_R: Tensor, x_RW: Tensor | None) -> Tensor:
        """Return the rows for the next stage, or for the head."""
        from sharding.generation.pooled_cache import PooledCache

        module = weights.module
        assert isinstance(module, GenericStage)
        given = ids_R if x_RW is None else x_RW
        cache = self._cache = self._cache or PooledCache(module.library_config, self._layers, given.device)
        cache.limit = self.limit
        outputs: dict[int, Tensor] = {}
        with growing_attention():
            for group in _passes(spans):
                slots = [span.slot for span in group]
                positions_BT = cache.select(slots, [span.first for span in group], group[0].tokens)
                x = torch.stack([given[span.rows] for span in group])
                y_BTW = module.through(self._layers, x, cache, PassContext(positions=positions_BT))
                outputs.update(zip(slots, y_BTW, strict=True))
        return torch.cat([outputs[span.slot] for span in spans])

    def logits(self, weights: ModuleWeights, x_RD: Tensor) -> Tensor:
        """Return the logits of some of these rows, in fp32."""
        return _logits(weights, x_RD)

    def copy(self, source: int, slot: int, tokens: int) -> None:
        """Give a new slot a copy of the first tokens of another slot's cache."""
        assert self._cache is not None
        self._cache.copy(source, slot, tokens)

    def free(self, slot: int) -> None:
        """Drop the cache of a slot, if it has one."""
        if self._cache is not None:
            self._cache.free(slot)


def _passes(spans: Sequence[Span]) -> Iterator[list[Span]]:
    """Yield the spans that share a pass. They have equally many new tokens, and the longest sequence is the first."""
    group: list[Span] = []
    for span in sorted(spans, key=lambda one: (one.tokens, -one.first)):
        if group and (span.tokens != group[0].tokens or (len(group) + 1) * len(group[0].ids) > PADDED_TOKENS):
            yield group
            group = []
        group.append(span)
    yield group


def _logits(weights: ModuleWeights, x_RD: Tensor) -> Tensor:
    head = weights.module.head
    assert head is not None
    return head.all_logits(head.forward(x_RD).float())
