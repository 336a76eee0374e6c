"""One pipeline stage as a torch module, with initial values that do not depend on the partition.

Legend: B batch, T tokens, D hidden size, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy.typing as npt
import torch
from torch import Tensor, nn

from sharding.accelerators import accelerator
from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.extensions import Hook
from sharding.model.block_runner import BlockRunner
from sharding.model.blocks import Block, RMSNorm
from sharding.model.head import Head
from sharding.model.initial_values import InitialValues
from sharding.model.interface import NO_CONTEXT, PassContext, StageModule
from sharding.model.kernels import EAGER, Kernels
from sharding.model.kv_cache import KVCache
from sharding.model.learned_ends import known_ids, stage_ends
from sharding.model.loading import fill_stage
from sharding.model.loss import mean_cross_entropy
from sharding.model.own_block import block_with_buffers, for_stage, new_block
from sharding.packed_rows import ID_BITS, text_mask
from sharding.parallel.cross_entropy import parallel_cross_entropy
from sharding.parallel.group import ALONE, RankGroup, TensorParallelGroup
from sharding.parallel.layers import VocabParallelEmbedding
from sharding.parallel.sequence import all_tokens, enter_layer, own_tokens
from sharding.plan.partition import StageSpec, whole_stage
from sharding.plan.presets import check_model
from sharding.plan.tensor_split import check_tensor_parallel
from sharding.plan.token_split import check_context_parallel
from sharding.pretrained.names import is_adapter

_GENERIC_STAGE: Hook[Callable[..., StageModule]] = Hook("sharding", "generic_stage", "GenericStage")
"""Makes a stage of transformers' modules, for an architecture that the built-in decoder does not have."""


class Stage(StageModule):
    """A stage of Tessera's built-in decoder. With tensor parallelism, each parameter is this rank's slice.

    Its blocks are `Block`s, or a user's custom ones (`model.block`). A custom codec may add trained modules, its
    *ends*: a `receiver` before the stage's first block, and a `sender` after its last (`learned_ends.py`). A stage that
    is the whole model has both ends of every boundary, between its blocks.
    """

    def __init__(self, model: ModelConfig, spec: StageSpec, group: TensorParallelGroup = ALONE) -> None:
        super().__init__()
        self._group = group
        self._kernels = EAGER
        self._has_own_blocks = bool(model.block)
        self._has_dropout = model.has_dropout
        self._tokens = group.share(model.vocab_size)
        self.embedding = (
            VocabParallelEmbedding(model.vocab_size, model.hidden_size, group, model.pad_token_id)
            if spec.embedding
            else None
        )
        if self.embedding is not None:
            self.embedding.train_rows(model.trained_tokens)
        self.separator = model.separator_id if model.mask_documents else None
        self.layers = nn.ModuleDict({str(layer): _block(model, layer, group) for layer in spec.layers})
        self.norm = RMSNorm(model.hidden_size, model.norm_eps) if spec.head else None
        self.head = Head(model, group) if spec.head else None
        self._first_layer = spec.first_layer
        self.boundaries = stage_ends(model, spec).to("meta")
        """The senders and receivers of a custom codec."""
        for name, parameter in self.named_parameters():
            parameter.requires_grad_(is_adapter(name) or not model.lora_rank)

    def use_kernels(self, kernels: Kernels) -> None:
        """Compute later passes with these kernels. Passes in flight keep theirs."""
        self._kernels = kernels
        super().use_kernels(kernels)

    def compile_blocks(self) -> None:
        """Compile each block as a whole. Of a custom block, that is its own code."""
        for block in self.layers.values():
            runner = vars(block).get("forward")
            (runner if isinstance(runner, BlockRunner) else block).compile()

    def context_of(self, labels_BT: npt.NDArray[Any] | None, device: str = "cpu") -> PassContext:
        """Return the context of a microbatch with these labels, with what a custom block or codec may read."""
        context = super().context_of(labels_BT, device)
        if labels_BT is not None and self._has_own_blocks and (text_BT := text_mask(labels_BT)) is not None:
            text = torch.from_numpy(text_BT).to(device, non_blocking=accelerator(device).has_streams)
            context = replace(context, text=text)
        if labels_BT is None or not self.boundaries:
            return context
        labels = torch.from_numpy(labels_BT.astype("int64")).to(device, non_blocking=accelerator(device).has_streams)
        # A label is the next input's id, stored inverted if it does not count. Decode the labels, and shift them by
        # one.
        return replace(context, ids=known_ids(labels.where(labels >= 0, ~labels & ID_BITS).roll(1, 1)))

    def last_before_boundary(self, layer: int) -> nn.Module:
        """Return the module whose output travels, if a boundary follows this layer."""
        return self._ends(layer).get("sender") or self.layers[str(layer)]

    def _ends(self, layer: int) -> dict[str, nn.Module]:
        """Return what this stage holds of the boundary after a layer, the sender first."""
        return dict(cast(nn.ModuleDict, self.boundaries[str(layer)]).items()) if str(layer) in self.boundaries else {}

    def _through_ends(self, layer: int, x_BTD: Tensor, ids_BT: Tensor | None) -> Tensor:
        """Apply the custom codec's modules that this stage holds of the boundary after a layer."""
        for end in self._ends(layer).values():
            x_BTD = end(x_BTD, ids_BT)
        return x_BTD

    def hidden(self, x: Tensor, cache: KVCache | None = None, context: PassContext = NO_CONTEXT) -> Tensor:
        """Compute all but the head: return x_BTD for the next stage, or the head's input on the last stage."""
        tokens = x.shape[1]
        x_BTD = x if self.embedding is None else self.embedding(x)
        ids_BT = context.ids
        # A codec's ends may read the token ids. A pass without labels, as in generation, takes them from its input.
        if self.boundaries and self.embedding is not None and ids_BT is None:
            is_continued = cache is not None and cache.layers[str(self._first_layer)].tokens
            ids_BT = x if is_continued else known_ids(x)
        x_BTD = own_tokens(self._through_ends(self._first_layer - 1, x_BTD, ids_BT), self._group)
        if cache is None:
            context = replace(context, kernels=self._kernels)
        for number, (layer, module) in enumerate(self.layers.items(), 1):
            block = partial(module, context=context)
            if self._has_dropout and context.keys is not None:
                block = partial(module, context=replace(context, keys=context.keys.at(layer)))
            if cache is not None:
                x_BTD = block(x_BTD, cache=cache.layers[layer])
            else:
                x_BTD = self.call_block(block, len(self.layers) - number, context, x_BTD)
            x_BTD = self._through_ends(int(layer), x_BTD, ids_BT)
        if self.norm is None:
            return all_tokens(x_BTD, self._group, tokens)
        return enter_layer(self.norm(x_BTD, context.kernels.norm), self._group)[:, :tokens]

    def mean_loss(self, logits_BTV: Tensor, labels_BT: Tensor) -> Tensor:
        """Return the mean cross-entropy of the last stage's output in nats; with tensor parallelism, of all ranks."""
        if self._group.size == 1:
            return mean_cross_entropy(logits_BTV, labels_BT)
        return parallel_cross_entropy(logits_BTV, labels_BT, self._tokens, self._group)


def _block(model: ModelConfig, layer: int, group: TensorParallelGroup) -> nn.Module:
    if not model.block:
        return Block(model, group)
    if group.splits_tokens:
        raise ValueError(f"The block {model.block!r} needs whole sequences: leave local.sequence_parallel out.")
    return for_stage(new_block(model, layer), model, layer, group)


def empty_stage(
    model: ModelConfig,
    spec: StageSpec,
    device: str,
    group: TensorParallelGroup = ALONE,
    expert_ranks: RankGroup = ALONE,
    context_ranks: RankGroup = ALONE,
) -> StageModule:
    """Return the model's kind of stage with its parameters on the meta device. It will compute on `device`."""
    dtype = getattr(torch, DTYPES[model.dtype].torch_name)
    if model.generic:
        generic_stage = _GENERIC_STAGE.require("A model of transformers' own layers")
        return generic_stage(model, spec, device, group, expert_ranks, context_ranks).to(dtype)
    with torch.device("meta"):
        return Stage(model, spec, group).to(dtype)


def build_stage(
    model: ModelConfig,
    spec: StageSpec,
    seed: int,
    device: str = "cpu",
    group: TensorParallelGroup = ALONE,
    values: Callable[[str, Sequence[int]], Tensor] | None = None,
    *,
    offloaded: bool = False,
    expert_ranks: RankGroup = ALONE,
    context_ranks: RankGroup = ALONE,
) -> StageModule:
    """Build one stage, without allocating any other, with the initial values of the whole model.

    `values` returns a whole parameter from its name and shape; by default `InitialValues`. So a stage is bit for bit
    identical to the same layers of the whole model, and so are the slices of tensor parallel ranks. Device "meta" gives
    shapes without memory. Raises ValueError like `check_model`, `check_tensor_parallel` and `InitialValues`.
    With `offloaded`, the weights stay in host memory.
    """
    check_model(model)
    check_tensor_parallel(model, group.size)
    check_context_parallel(model, context_ranks.size)
    dtype = getattr(torch, DTYPES[model.dtype].torch_name)
    stage = empty_stage(model, spec, device, group, expert_ranks, context_ranks)
    if device == "meta":
        return stage
    if model.block:  # custom blocks are built again for their buffers, which no checkpoint has, and tied weights
        for layer in spec.layers:
            stage.layers[str(layer)] = block_with_buffers(model, layer, group).to("cpu" if offloaded else device, dtype)
    if model.ends is not None:
        stage.boundaries = stage_ends(model, spec).to(device, dtype)
    fill_stage(stage, model, device, values or InitialValues(model, seed), offloaded=offloaded)
    return stage


def whole_model(model: ModelConfig, seed: int, device: str = "cpu") -> StageModule:
    """Build the whole model in one process, for the single-process reference and tests."""
    return build_stage(model, whole_stage(model), seed, device)
