"""Measures a custom block on the meta device, and refuses one that replicas could not compute alike.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from sharding.config import ModelConfig
from sharding.model.own_block import new_block
from sharding.parts import PartError, find_part
from tessera.block_causality import check_causal

aten = torch.ops.aten
PRODUCTS = {aten.mm: 0, aten.bmm: 0, aten.mv: 0, aten.addmm: 1, aten.baddbmm: 1, aten.addmv: 1}
"""Matrix product -> the place of its first factor among its arguments."""
STAND_IN = 0.01
"""The value of all weights and products on the CPU."""


def measured(model: ModelConfig, seq_len: int) -> ModelConfig:
    """Return the model with the hash, the sizes, the FLOPs and the activations of its block. Raises PartError."""
    part = find_part("block", model.block, model.block_hash or None)
    model = dataclasses.replace(model, block_hash=part.source_hash, block_sizes=[])
    with torch.device("meta"):
        block = new_block(model)
    sizes = [one.numel() for one in block.parameters()]
    if not sizes or not all(one.requires_grad and one.numel() for one in block.parameters()):
        raise PartError(
            f"The block {model.block!r} needs parameters, and all of them are trained: make frozen ones buffers."
        )
    try:
        flops, saved = _forward(block, model, seq_len, "meta")
    except PartError:
        raise
    except Exception:  # the meta device has no values to route by; a real mistake comes again
        flops, saved = _forward_with_values(block, model, seq_len)
    per_token = {"block_flops": round(flops / seq_len), "block_activations": round(saved / seq_len)}
    model = dataclasses.replace(model, block_sizes=sizes, **per_token)  # type: ignore[arg-type]
    check_causal(model, seq_len)
    return model


def _forward_with_values(block: nn.Module, model: ModelConfig, tokens: int) -> tuple[int, int]:
    """Return the FLOPs and the kept bytes of a block's forward pass, measured on the CPU.

    Each weight is one repeated value and no product is computed, so any size fits.
    """

    def stand_in(tensor: Tensor) -> Tensor:
        return torch.full((), STAND_IN, dtype=tensor.dtype).expand(tensor.shape)

    block._apply(stand_in)  # type: ignore[no-untyped-call]
    for module in block.modules():  # a block may write to them, which is refused later
        module._buffers.update({name: one.clone() for name, one in module.named_buffers(recurse=False)})
    try:
        return _forward(block, model, tokens, "cpu")
    except PartError:
        raise
    except Exception as error:
        shape = [1, tokens, model.hidden_size]
        raise PartError(f"The block {model.block!r} fails on an input of {shape}: {error!r}") from error


def _forward(block: nn.Module, model: ModelConfig, tokens: int, device: str) -> tuple[int, int]:
    """Return the FLOPs of one sequence, and the bytes that are kept for its backward pass."""
    x_BTD = torch.ones(1, tokens, model.hidden_size, device=device, requires_grad=True)
    state = [*block.parameters(), *block.buffers()]
    versions = [one._version for one in state]
    kept = list[Tensor]()

    def keep(tensor: Tensor) -> Tensor:
        kept.append(tensor)
        return tensor

    operations = _Operations()
    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor), _FusedAttention(operations), operations:
        y_BTD = block(x_BTD)
    name = f"The block {model.block!r}"
    if not isinstance(y_BTD, Tensor) or y_BTD.shape != x_BTD.shape:
        found = list(y_BTD.shape) if isinstance(y_BTD, Tensor) else f"a {type(y_BTD).__name__}"
        raise PartError(f"{name} must return one tensor of its input's shape {list(x_BTD.shape)}, but returns {found}.")
    if operations.is_random:
        raise PartError(f"{name} draws random numbers, as dropout does, but a repeated microbatch must give the same.")
    after = [*block.parameters(), *block.buffers()]
    if list(map(id, after)) != list(map(id, state)) or [one._version for one in after] != versions:
        raise PartError(f"{name} changes a buffer in its forward pass, as batch norm does, so replicas would differ.")
    storages = {one.untyped_storage()._cdata: one.untyped_storage().nbytes() for one in kept}
    for one in state:
        storages.pop(one.untyped_storage()._cdata, None)
    return operations.flops, sum(storages.values())


class _Operations(TorchDispatchMode):
    """Counts the FLOPs of matrix products and convolutions, as `sharding.plan.flops` does, and skips the products."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.flops = 0
        self.is_random = False

    def __torch_dispatch__(self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        self.is_random |= torch.Tag.nondeterministic_seeded in func.tags
        if (first := PRODUCTS.get(func.overloadpacket)) is not None:
            left, right = args[first : first + 2]
            product = left.new_full((*left.shape[:-1], *right.shape[max(1, right.ndim - 1) :]), STAND_IN)
            self.flops += 2 * product.numel() * left.shape[-1]
            return product
        result = func(*args, **(kwargs or {}))
        if func.overloadpacket is aten.convolution:
            self.flops += 2 * result.numel() * args[1][0].numel()
        return result


class _FusedAttention(TorchFunctionMode):
    """Counts attention as devices compute it. The meta device would keep a score for each pair of tokens."""

    def __init__(self, operations: _Operations) -> None:
        super().__init__()
        self._operations = operations

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if func is not nn.functional.scaled_dot_product_attention:
            return func(*args, **(kwargs or {}))
        given = dict(zip(("query", "key", "value", "attn_mask", "dropout_p", "is_causal"), args, strict=False))
        given |= kwargs or {}
        query = given["query"]
        key = given["key"]
        value = given["value"]
        queries = query.shape[-2]
        keys = key.shape[-2]
        pairs = queries * (keys + 1) // 2 if given.get("is_causal") else queries * keys
        self._operations.flops += 2 * query.shape[:-2].numel() * pairs * (query.shape[-1] + value.shape[-1])
        self._operations.is_random |= bool(given.get("dropout_p"))
        return _Attended.apply(query, key, value)  # type: ignore[no-untyped-call]


class _Attended(torch.autograd.Function):
    """Keeps what fused attention keeps."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        output = query.new_full((*query.shape[:-1], value.shape[-1]), STAND_IN)
        ctx.save_for_backward(query, key, value, output)
        return output
