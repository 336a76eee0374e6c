"""Splits a converted layer of transformers over the ranks of tensor parallelism, as its `Sublayer`s say.

A sublayer runs transformers' own code with this rank's heads or columns. Its input comes from `enter_layer` and its
output goes through `leave_layer`, so it takes one all-reduce in each direction. Whatever it holds whole, such as a norm
of the heads or the first projection of latent attention, gets a part of its gradient on each rank. The accumulator adds
those parts once a step.

Where a module needs all heads or columns at once, each matrix exchanges its own result.

Legend: R ranks, N tokens of all rows, C columns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial, partialmethod
from typing import Any

import torch
from torch import Tensor, nn

from sharding.architecture import LayerKind, Role
from sharding.config import ModelConfig
from sharding.generic.conversion import override
from sharding.generic.experts import place_experts
from sharding.parallel.collectives import gather_rows
from sharding.parallel.group import ALONE, RankGroup, TensorParallelGroup
from sharding.parallel.layers import ColumnParallelLinear, SlicedLinear
from sharding.parallel.own_heads import own_heads
from sharding.parallel.sequence import enter_layer, leave_layer
from sharding.parallel.slices import ParameterSlice, SlicedWeight, whole_tensor
from sharding.parallel.weight_gradients import shared_input
from sharding.plan.tensor_split import held_ranges, kv_head_copies, proportional_ranges, split_sublayers
from sharding.sublayers import Division, Sublayer

HEADS = ("num_heads", "num_attention_heads", "n_heads")
KV_HEADS = ("num_key_value_heads", "num_kv_heads")
KV_GROUPS = ("num_key_value_groups", "num_kv_groups")
"""The attributes in which transformers' attention has its heads, and the query heads of each key/value head."""


def slice_layer(
    layer: nn.Module,
    kind: LayerKind,
    sublayers: Sequence[Sublayer],
    group: TensorParallelGroup,
    expert_ranks: RankGroup = ALONE,
) -> None:
    """Leave a layer on the meta device only this rank's slices. Each sublayer then computes its term of the sum."""
    place_experts(layer, expert_ranks, group if any(sublayer.experts for sublayer in sublayers) else ALONE)
    for sublayer in sublayers:
        _slice_sublayer(layer, kind, sublayer, group)


def _slice_sublayer(layer: nn.Module, kind: LayerKind, sublayer: Sublayer, group: TensorParallelGroup) -> None:
    tensors = {tensor.path: tensor for tensor in kind.tensors}
    for division in sublayer.divisions:
        copies = [1] if sublayer.by_matrix or not division.kv_heads else _set_heads(layer, division, group)
        for path, held in held_ranges(kind, sublayer, division, group.weights, group.rank).items():
            tensor = tensors[path]
            module = layer.get_submodule(tensor.module)
            if tensor.role is not Role.LINEAR:
                _slice_parameter(module, path.rpartition(".")[2], tensor.shape, held)
                continue
            outputs, inputs = tensor.shape
            has_bias = module.bias is not None
            linear: SlicedLinear
            with torch.device("meta"):
                if path in division.inputs:
                    kind_of_linear = _SplitInputLinear if sublayer.by_matrix else _PartialLinear
                    linear = kind_of_linear(inputs, outputs, held, group, bias=has_bias)
                elif sublayer.by_matrix:
                    linear = _GatheredLinear(inputs, outputs, group, bias=has_bias)
                elif max(copies) > 1 and path in division.kv_outputs:
                    linear = _RepeatedHeadsLinear(inputs, outputs, held, copies, bias=has_bias)
                else:
                    linear = ColumnParallelLinear(inputs, outputs, held, bias=has_bias)
            layer.set_submodule(tensor.module, linear)


def connect_ranks(layer: nn.Module, sublayers: Sequence[Sublayer], group: TensorParallelGroup) -> None:
    """Add the exchanges to a layer with sliced sublayers and its adapters, and note which gradients are partial."""
    split: set[nn.Module] = set()
    for path, sublayer in _summed_modules(sublayers):
        module = layer.get_submodule(path)
        override(module, "forward", partialmethod(_summed_forward, type(module).forward, sublayer, group))
        split.update(module.modules())
    for module in layer.modules():
        if isinstance(module, _GatheredLinear | _SplitInputLinear):
            split.update(module.modules())
        if isinstance(module, SlicedWeight):
            if module not in split:
                module.mark_replicated()
        elif module in split:
            whole = {
                name: whole_tensor(parameter.shape, partial_gradient=True)
                for name, parameter in module.named_parameters(recurse=False)
            }
            vars(module)["held_slices"] = whole | vars(module).get("held_slices", {})


def gradient_shares(model: ModelConfig, layers: Mapping[str, nn.Module], ranks: int) -> dict[nn.Module, float]:
    """Return the share of an auxiliary loss's gradient that a rank gives each module inside a sum.

    All ranks compute the whole loss of a router there, and their gradients are added.
    """
    shares: dict[nn.Module, float] = {}
    for number, layer in layers.items():
        for path, _ in _summed_modules(split_sublayers(model, int(number), ranks)):
            shares |= dict.fromkeys(layer.get_submodule(path).modules(), 1 / ranks)
    return shares


def drawing_own_heads(sublayer: Sublayer, group: TensorParallelGroup) -> Any:
    """Return a context in which attention drops what these heads of the whole module would."""
    heads = next((division.units for division in sublayer.divisions if division.kv_heads), 0)
    return own_heads(group.share(heads)) if heads and group.size > 1 else nullcontext()


def _summed_modules(sublayers: Sequence[Sublayer]) -> Iterator[tuple[str, Sublayer]]:
    for sublayer in sublayers:
        for path in sublayer.experts if sublayer.by_matrix else (sublayer.path,):
            yield path, sublayer


def _summed_forward(
    module: nn.Module,
    forward: Callable[..., Any],
    sublayer: Sublayer,
    group: TensorParallelGroup,
    *args: Any,
    **kwargs: Any,
) -> Any:
    def entered(value: Any) -> Any:
        if not (isinstance(value, Tensor) and value.requires_grad):
            return value
        x = enter_layer(value, group)
        # Only passes with dropout are in training mode, where a router may add noise to its input in place.
        return x.clone() if module.training else shared_input(x)

    args = tuple(entered(value) for value in args)
    kwargs = {name: entered(value) for name, value in kwargs.items()}
    with drawing_own_heads(sublayer, group) if module.training else nullcontext():
        y = forward(module, *args, **kwargs)
    if isinstance(y, Tensor):
        return leave_layer(y, group)
    return (leave_layer(y[0], group), *y[1:])


def _set_heads(layer: nn.Module, division: Division, group: TensorParallelGroup) -> list[int]:
    """Tell attention how many heads it has now, and return its `kv_head_copies`."""
    heads = group.share(division.units)
    copies = kv_head_copies(division, heads)
    kv_heads = sum(copies)
    attributes = vars(layer.get_submodule(division.module))
    for names, count in ((HEADS, len(heads)), (KV_HEADS, kv_heads), (KV_GROUPS, len(heads) // kv_heads)):
        attributes.update({name: count for name in names if name in attributes})
    return copies


def _slice_parameter(module: nn.Module, name: str, shape: tuple[int, ...], rows: range) -> None:
    held = replace(
        whole_tensor(shape, partial_gradient=True),
        offsets=(rows.start, *[0] * len(shape[1:])),
        sizes=(len(rows), *shape[1:]),
    )
    module._parameters[name] = nn.Parameter(torch.empty(held.sizes, device="meta"))
    vars(module).setdefault("held_slices", {})[name] = held


class _RepeatedHeadsLinear(ColumnParallelLinear):
    """Computes keys or values, and returns each head as often as `copies` says."""

    def __init__(self, inputs: int, outputs: int, held: range, copies: Sequence[int], *, bias: bool) -> None:
        super().__init__(inputs, outputs, held, bias=bias)
        self._copies = copies

    def forward(self, x: Tensor) -> Tensor:
        heads = super().forward(x).chunk(len(self._copies), -1)
        return torch.cat([head for head, count in zip(heads, self._copies, strict=True) for _ in range(count)], -1)


class _PartialLinear(SlicedLinear):
    """Takes a range of the inputs, and returns this rank's term of the output. Only the first term has the bias."""

    def __init__(self, inputs: int, outputs: int, held: range, group: TensorParallelGroup, *, bias: bool) -> None:
        super().__init__(ParameterSlice((outputs, inputs), (0, held.start), (outputs, len(held))), bias=bias)
        self._group = group
        if bias:
            self.bias_slice = whole_tensor((outputs,), partial_gradient=True)
        if bias and group.rank:
            override(self, "bias", property(_zero_bias))


def _zero_bias(linear: nn.Module) -> Tensor:
    bias = linear._parameters["bias"]
    assert bias is not None
    return bias * 0


class _SplitInputLinear(_PartialLinear):
    """Takes all inputs and returns the whole output, of which this rank computes one term."""

    def forward(self, x: Tensor) -> Tensor:
        columns = proportional_ranges(self.weight_slice.shape[1], self._group.weights)
        own: Tensor = _Exchange.apply(x, *_operations(columns, self._group))
        return leave_layer(super().forward(own), self._group)


class _GatheredLinear(ColumnParallelLinear):
    """Computes a range of the outputs, and returns those of all ranks."""

    def __init__(self, inputs: int, outputs: int, group: TensorParallelGroup, *, bias: bool) -> None:
        super().__init__(inputs, outputs, group.share(outputs), bias=bias)
        self._group = group

    def forward(self, x: Tensor) -> Tensor:
        columns = proportional_ranges(self.weight_slice.shape[0], self._group.weights)
        own, gather = _operations(columns, self._group)
        y: Tensor = _Exchange.apply(super().forward(enter_layer(x, self._group)), gather, own)
        return y


Operation = Callable[[Tensor], Tensor]


def _operations(columns: Sequence[range], group: TensorParallelGroup) -> tuple[Operation, Operation]:
    """Return the functions that take this rank's columns and that gather all. Each is the other's derivative."""
    return partial(_own_columns, columns[group.rank]), partial(_all_columns, columns, group)


def _own_columns(columns: range, x: Tensor) -> Tensor:
    return x[..., columns.start : columns.stop].contiguous()


def _all_columns(columns: Sequence[range], group: TensorParallelGroup, x: Tensor) -> Tensor:
    pieces_RNC = x.new_empty(group.size, x.shape[:-1].numel(), max(map(len, columns)))
    pieces_RNC[group.rank, :, : x.shape[-1]] = x.flatten(0, -2)
    gather_rows(pieces_RNC.flatten(1), group.rank, group.processes)
    pieces = [piece_NC[:, : len(held)] for piece_NC, held in zip(pieces_RNC, columns, strict=True)]
    return torch.cat([piece.view(*x.shape[:-1], piece.shape[1]) for piece in pieces], -1)


class _Exchange(torch.autograd.Function):
    """Applies one operation, and another one to the gradient."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, there: Operation, back: Operation) -> Tensor:
        ctx.back = back
        return there(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return ctx.back(gradients[0]), None, None
