"""A pipeline stage made of transformers' modules, for the architectures that the built-in decoder does not have.

Legend: B batch, T tokens, W channels at a boundary.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, Self

import torch
from torch import Tensor, nn

from sharding.accelerators import accelerator
from sharding.architecture import Architecture, TensorSpec
from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.generic.attention import keep_attention_fused
from sharding.generic.balance import ExpertBalance
from sharding.generic.cache import InputCache, StageCache
from sharding.generic.capped_head import CappedHead
from sharding.generic.context_attention import divide_attention, divided_rows
from sharding.generic.conversion import convert_layer, empty_parameter, read_parameter, read_type, redirect
from sharding.generic.library import empty_model
from sharding.generic.norms import fuse_norms
from sharding.generic.shell import LayerCall, Shell, end_pass
from sharding.generic.tensor_parallel import connect_ranks, gradient_shares, slice_layer
from sharding.length_switch import length_switch
from sharding.model.head import Head
from sharding.model.interface import NO_CONTEXT, PassContext, StageModule
from sharding.model.keyed_draws import keyed_draws
from sharding.model.kv_cache import KVCache
from sharding.model.loss import mean_cross_entropy
from sharding.model.row_keys import RowKeys, is_below, random_bits
from sharding.parallel.cross_entropy import parallel_cross_entropy
from sharding.parallel.group import ALONE, RankGroup, TensorParallelGroup
from sharding.parallel.layers import SlicedLinear, VocabParallelEmbedding
from sharding.parallel.sequence import enter_layer
from sharding.plan.partition import StageSpec
from sharding.plan.tensor_split import split_sublayers
from sharding.pretrained.names import is_adapter
from sharding.pretrained.transformers_version import requirement


class GenericStage(StageModule):
    """A stage made of transformers' modules.

    Its parameters are on the meta device until `build_stage` fills them. `device` is where it will compute.

    Raises ValueError if this machine's transformers does not build the layers that `model.architecture` describes.
    """

    def __init__(
        self,
        model: ModelConfig,
        spec: StageSpec,
        device: str,
        group: TensorParallelGroup = ALONE,
        expert_ranks: RankGroup = ALONE,
        context_ranks: RankGroup = ALONE,
    ) -> None:
        super().__init__()
        if group.splits_tokens:
            raise ValueError("The layers of transformers need whole sequences: leave local.sequence_parallel out.")
        self._group = group
        self._expert_ranks = expert_ranks
        assert model.generic is not None
        self._architecture = architecture = model.generic
        self._own = spec.layers
        self._tokens = group.share(model.vocab_size)
        self.separator = model.separator_id if model.mask_documents else None
        self._dtype = getattr(torch, DTYPES[model.dtype].torch_name)
        on_gpu = device not in ("cpu", "meta")
        if on_gpu:
            keep_attention_fused()
        whole = empty_model(architecture.config, self._dtype)
        self._shell = Shell(whole, architecture.layers_path, architecture.returns, device)
        if context_ranks.size > 1:
            divide_attention(
                whole, self._shell.layers, has_length_switch=length_switch(architecture.config) is not None
            )
        with torch.device("meta"):
            rows = model.vocab_size
            width = architecture.first[0].shape[1]
            self.embedding = VocabParallelEmbedding(rows, width, group, model.pad_token_id) if spec.embedding else None
            self.layers = nn.ModuleDict({str(layer): self._converted(model, layer) for layer in spec.layers})
            self.norm = nn.Module() if spec.head else None
            self.head = _head(model, architecture, group) if spec.head else None
        if on_gpu and accelerator(device).fuses_norm:
            fuse_norms(self.layers)
        if self.embedding is not None:
            self.embedding.train_rows(model.trained_tokens)
            self._hold(self.embedding, architecture.first[1:])
        if self.norm is not None:
            self._hold(self.norm, [one for one in architecture.last if one.alias.startswith("norm.")])
        self._has_dropout = model.has_dropout
        self._layer_drop = _take_layer_drop(self._shell.model)
        if model.balanced_layers and architecture.can_balance:
            layers = dict(self.layers.items())
            self.balance = ExpertBalance(model, layers, gradient_shares(model, layers, group.size))
        for name, parameter in self.named_parameters():
            parameter.requires_grad_(is_adapter(name) or not model.lora_rank)

    def _converted(self, model: ModelConfig, number: int) -> nn.Module:
        layer = self._shell.layers[number]
        tensors = self._architecture.kind(number).tensors
        if set(layer.state_dict()) != {one.path for one in tensors}:
            raise ValueError(
                f"This machine's transformers builds layer {number} with other tensors than the run has: run "
                f"`pip install '{requirement(model.transformers_version)}'`."
            )
        convert_layer(layer, tensors, self._shell.in_fp32)
        sublayers = split_sublayers(model, number, self._group.size)
        slice_layer(layer, self._architecture.kind(number), sublayers, self._group, self._expert_ranks)
        for one in tensors:
            if model.lora_rank and one.is_target(model.lora_targets):
                linear = layer.get_submodule(one.module)
                assert isinstance(linear, SlicedLinear)
                linear.add_adapter(model.lora_rank, model.lora_alpha)
        if self._group.size > 1:
            connect_ranks(layer, sublayers, self._group)
        return layer

    def _hold(self, holder: nn.Module, tensors: Sequence[TensorSpec]) -> None:
        """Keep tensors from outside the layers in one of the stage's modules, and let the model read them there."""
        for one in tensors:
            name = one.alias.partition(".")[2]
            attribute = one.path.rpartition(".")[2]
            holder.register_parameter(name, empty_parameter(one))
            module = self._shell.model.get_submodule(one.module)
            dtype = read_type(one, getattr(module, attribute).dtype, self._shell.in_fp32)
            vars(module)["_holder"] = holder  # not in the function, which a deep copy of the stage would share
            redirect(module, attribute, partial(_read_from_holder, one, name, dtype))

    def borrowed_parameters(self) -> Iterator[tuple[nn.Module, nn.Parameter]]:
        """Yield the parameters that may be read without a call of their own module, after one that is called meanwhile.

        Mamba reads the weight of its convolution, for example, and the model reads its last norm in `norm`.
        """
        for layer in self.layers.values():
            for module in layer.modules():
                if module is not layer and not isinstance(module, SlicedLinear):
                    yield from ((layer, one) for one in module.parameters(recurse=False))
        held = {one.alias for one in (*self._architecture.first[1:], *self._architecture.last)}
        for name in sorted(held & dict(self.named_parameters()).keys()):
            if not name.startswith("head."):
                yield self, self.get_parameter(name)

    def train(self, mode: bool = True) -> Self:
        """Leave the modules as they are: each pass turns their dropout on if it trains, with the keys of its rows."""
        self.training = mode
        return self

    @property
    def library_config(self) -> Any:
        """transformers' config of the model."""
        return self._shell.model.config

    def new_cache(self, layers: range | None = None) -> StageCache:
        """Return an empty cache for the stage's layers, or for some of them."""
        return StageCache(self._shell.model.config, layers or self._own, keeps_all=self._architecture.can_roll_back)

    def hidden(self, x: Tensor, cache: KVCache | None = None, context: PassContext = NO_CONTEXT) -> Tensor:
        """Compute all but the head: return x_BTW for the next stage, or the head's input on the last stage."""
        if cache is None:
            return self.through(self._own, x, None, context)
        if self._own not in cache.stages:
            cache.stages[self._own] = self.new_cache() if self._architecture.has_cache else InputCache()
        own: StageCache | InputCache = cache.stages[self._own]
        if isinstance(own, InputCache):
            return self.through(self._own, own.extend(x))[:, -x.shape[1] :]
        if self._architecture.takes_pieces or not own.tokens:
            return self.through(self._own, x, own, context)
        return torch.cat([self.through(self._own, one, own) for one in torch.split(x, 1, 1)], 1)

    def through(
        self, layers: range, x: Tensor, cache: StageCache | None = None, context: PassContext = NO_CONTEXT
    ) -> Tensor:
        """Compute what a stage would that had only these of this stage's layers."""
        keys = context.keys if self._has_dropout else None

        def compute(call: LayerCall) -> Tensor:
            if call.layer < layers.start:
                return call.x
            if call.layer == layers.stop:
                return end_pass(call.x)
            given = x.reshape(call.x.shape).to(call.x.dtype) if 0 < call.layer == layers.start else call.x
            block = partial(self.layers[str(call.layer)], **call.kwargs)
            if keys is not None:
                block = partial(self._with_dropout, block, call.layer, keys)
            y = self.call_block(block, layers.stop - 1 - call.layer, context, given, *call.args)
            return y if isinstance(y, Tensor) else y[0]

        ids_BT = context.ids if layers.start else x
        positions_BT = context.positions
        if positions_BT is None and cache is not None and self._architecture.needs_positions:
            positions_BT = positions_after(cache.tokens, x)
        visible_BS = None if cache is None else cache.visible
        if (share := context.share) is not None:
            positions_BT = positions_after(share.own.start, x) if positions_BT is None else positions_BT
            # With it, transformers does not look for documents among this rank's positions.
            visible_BS = torch.ones_like(positions_BT, dtype=torch.bool)
        training = nullcontext() if keys is None else _training(self._shell.model, keys, x.shape[1])
        with training, nullcontext() if share is None else divided_rows(share, context.lengths):
            y = self._shell.run(
                x.new_zeros(x.shape[:2], dtype=torch.int64) if ids_BT is None else ids_BT,
                compute,
                look_up=None if layers.start else self.embedding,
                cache=None if cache is None else cache.inner,
                positions_BT=positions_BT,
                visible_BS=visible_BS,
            )
        if cache is not None:
            cache.advance(x.shape[1])
        if layers.stop < len(self._architecture.layers):
            return y.flatten(2).to(self._dtype)
        if self._architecture.logit_scale != 1:
            y = y * self._architecture.logit_scale  # the head's input is far smaller than the logits
        return enter_layer(y.flatten(2).to(self._dtype), self._group)

    def _with_dropout(self, block: Callable[..., Any], layer: int, keys: RowKeys, x: Tensor, *others: Any) -> Tensor:
        """Call a layer as in a training. Activation checkpointing repeats all of this."""
        with _training(self.layers[str(layer)], keys.at(layer), x.shape[1]):
            y = block(x, *others)
        output: Tensor = y if isinstance(y, Tensor) else y[0]
        if not self._layer_drop:
            return output
        bits = random_bits(keys.at(f"without {layer}").tensor(x.device), [1] * (x.ndim - 1))
        return x.where(is_below(bits, self._layer_drop), output)

    def mean_loss(self, logits_BTV: Tensor, labels_BT: Tensor) -> Tensor:
        """Return the mean cross-entropy of the last stage's output in nats; with tensor parallelism, of all ranks."""
        if self._group.size == 1:
            return mean_cross_entropy(logits_BTV, labels_BT)
        return parallel_cross_entropy(logits_BTV, labels_BT, self._tokens, self._group)


def positions_after(cached: int, x: Tensor) -> Tensor:
    """Return the positions [B, T] of the tokens of x, which follow this many."""
    return torch.arange(cached, cached + x.shape[1], device=x.device).expand(len(x), -1)


@contextmanager
def _training(module: nn.Module, keys: RowKeys, tokens: int) -> Iterator[None]:
    try:
        module.train()
        with keyed_draws(keys, tokens):
            yield
    finally:
        module.eval()


def _take_layer_drop(model: nn.Module) -> float:
    """Return the rate at which a model skips layers, and leave that to the stage, which does it for each row."""
    rates = [0.0]
    for module in model.modules():
        if vars(module).get("layerdrop"):
            rates.append(vars(module)["layerdrop"])
            vars(module)["layerdrop"] = 0.0
    return max(rates)


def _head(model: ModelConfig, architecture: Architecture, group: TensorParallelGroup) -> Head:
    model = replace(model, hidden_size=architecture.tables[1].shape[1])
    has_bias = architecture.last[-1].alias == "head.bias"
    if has_bias or architecture.logit_cap:
        return CappedHead(model, group, architecture.logit_cap, bias=has_bias)
    return Head(model, group)


def _read_from_holder(tensor: TensorSpec, name: str, dtype: torch.dtype, module: nn.Module) -> Tensor:
    return read_parameter(tensor, name, dtype, vars(module)["_holder"])
