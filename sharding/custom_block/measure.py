"""Measures a custom block on the meta device, and refuses one that replicas could not compute alike.

A *custom block* is a user's module that replaces the decoder block. The driver calls `measured` before any participant
builds it. The sizes, FLOPs and activation bytes go into the config, for the processes that never import the user's
code.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from sharding.block_layers import BlockKind, BlockLayers, LayerType
from sharding.block_source import SourceError
from sharding.config import ModelConfig
from sharding.custom_block.batching import check_buffers, check_draws, check_rows
from sharding.custom_block.plain_layers import PlainLayers
from sharding.custom_block.trials import FEWEST_TOKENS, BlockTrials
from sharding.model.block_runner import mask_argument, takes_text_mask
from sharding.model.blocks import Attention
from sharding.model.keyed_draws import draws_numbers
from sharding.model.named_sums import PassSums
from sharding.model.own_block import new_block, parameter_shapes_of, takes_index
from sharding.parts import Part, PartError, find_part
from sharding.pretrained.names import is_adapter

aten = torch.ops.aten
PRODUCTS = {aten.mm: 0, aten.bmm: 0, aten.mv: 0, aten.addmm: 1, aten.baddbmm: 1, aten.addmv: 1}
"""Matmul operator -> the index of its first factor among its arguments."""
STAND_IN = 0.01
"""The value of all weights and matmul results on the CPU."""


@dataclasses.dataclass(frozen=True)
class _Pass:
    """What the forward pass of one sequence shows."""

    flops: int
    saved_bytes: int
    """What is kept for the backward pass."""
    plain: dict[str, LayerType]
    is_random: bool


@dataclasses.dataclass(frozen=True)
class _Layer:
    kind: BlockKind
    costs: _Pass
    takes_any_length: bool


def measured(model: ModelConfig, seq_len: int, *, trains: bool = True) -> ModelConfig:
    """Return the model with the hash, the costs and the description of its blocks. Raises PartError.

    trains: False for a trained model that is only loaded. It is spared the trials that only a training needs.

    If the block's constructor takes the layer's index, every layer is measured, and otherwise only the first. Layers
    with equal descriptions share one `BlockKind`. Each measurement is a forward pass without real values, for the
    costs, followed by `BlockTrials` on small copies, for the behaviour.
    """
    part = find_part("block", model.block, model.block_hash or None)
    model = dataclasses.replace(model, block_hash=part.source_hash, block_sizes=[], block_layers="")
    different = model.num_layers if takes_index(model) else 1
    code_hash = part.code_hash()  # before a trial can fill one of its caches
    layers: list[_Layer] = []
    for index in range(different):
        layers.append(_measured_layer(model, index, seq_len, different, layers, trains))
    layers *= model.num_layers // different
    kinds: list[BlockKind] = []
    for layer in layers:
        if layer.kind not in kinds:
            kinds.append(layer.kind)
    described = BlockLayers(
        tuple(kinds),
        tuple(kinds.index(layer.kind) for layer in layers),
        all(layer.takes_any_length for layer in layers),
        _why_not_exported(part, kinds),
        code_hash,
    )
    different_shapes = dict.fromkeys(tuple(kind.shapes.items()) for kind in kinds)
    return dataclasses.replace(
        model,
        block_layers=described.as_text(),
        block_sizes=[math.prod(shape) for shapes in different_shapes for _, shape in shapes],
        block_flops=round(sum(layer.costs.flops for layer in layers) / len(layers) / seq_len),
        block_activations=round(max(layer.costs.saved_bytes for layer in layers) / seq_len),
    )


def _why_not_exported(part: Part, kinds: list[BlockKind]) -> str:
    if reserved := [name for kind in kinds for name in kind.shapes if is_adapter(name)]:
        return f"its parameter {reserved[0]} has a name of LoRA's"
    try:
        part.source()
    except SourceError as error:
        return str(error)
    return ""


def _measured_layer(
    model: ModelConfig, layer: int, seq_len: int, different: int, earlier: list[_Layer], trains: bool
) -> _Layer:
    """Measure one layer's block and run its trials. Raises PartError.

    `different` layers are measured in all. A layer with the shapes of an `earlier` one is assumed to cost the same.
    """
    with torch.device("meta"):
        block = new_block(model, layer)
    shapes = parameter_shapes_of(block)
    if not shapes or not all(weight.requires_grad and weight.numel() for weight in block.parameters()):
        raise PartError(
            f"The block {model.block!r} needs parameters, and all of them are trained: make frozen ones buffers."
        )
    alike = next((other for other in earlier if other.kind.shapes == shapes), None)
    costs = None
    if alike is not None:
        with contextlib.suppress(PartError):  # a whole sequence may work, or else says the same
            short = _first_pass(model, layer, min(seq_len, FEWEST_TOKENS))
            costs = dataclasses.replace(alike.costs, plain=short.plain, is_random=short.is_random)
    costs = costs or _first_pass(model, layer, seq_len)
    size = sum(map(math.prod, shapes.values()))
    trials = BlockTrials(model, layer, size, costs.flops // seq_len, seq_len, different)
    if costs.is_random:
        trials.check(check_draws)
    trials.check_causal()
    if trains:
        trials.check(check_rows)
        trials.check(partial(check_buffers, layer=layer))
    is_tokenwise = trials.is_tokenwise()
    attentions = [module for module in block.modules() if isinstance(module, Attention)]
    width = model.hidden_size
    if is_tokenwise:
        width = sum(attention.num_kv_heads * attention.head_size for attention in attentions)
    kind = BlockKind(shapes, costs.plain, bool(attentions), is_tokenwise, 2 * width, costs.is_random)
    return _Layer(kind, costs, is_tokenwise or trials.takes_any_length())


def _first_pass(model: ModelConfig, layer: int, tokens: int) -> _Pass:
    """Measure a forward pass on the meta device, or on the CPU if the block needs real values."""
    with torch.device("meta"):
        block = new_block(model, layer)
    try:
        return _forward(block, model, tokens, "meta")
    except PartError:
        raise
    except Exception:  # the meta device has no values to route by; a real mistake comes again
        with torch.device("meta"):
            block = new_block(model, layer)
        return _forward_with_values(block, model, tokens)


def _forward_with_values(block: nn.Module, model: ModelConfig, tokens: int) -> _Pass:
    """Measure a block's forward pass on the CPU.

    Each weight is one repeated value and no matmul is computed, so any size fits.
    """

    def stand_in(tensor: Tensor) -> Tensor:
        return torch.full((), STAND_IN, dtype=tensor.dtype).expand(tensor.shape)

    block._apply(stand_in)  # type: ignore[no-untyped-call]
    for module in block.modules():  # a block may write to them, which is refused later
        module._buffers.update({name: buffer.clone() for name, buffer in module.named_buffers(recurse=False)})
    try:
        return _forward(block, model, tokens, "cpu")
    except PartError:
        raise
    except Exception as error:
        shape = [1, tokens, model.hidden_size]
        raise PartError(f"The block {model.block!r} fails on an input of {shape}: {error!r}") from error


def _forward(block: nn.Module, model: ModelConfig, tokens: int, device: str) -> _Pass:
    """Measure the forward pass of one sequence. The block is of no further use."""
    x_BTD = torch.ones(1, tokens, model.hidden_size, device=device, requires_grad=True)
    state = [*block.parameters(), *block.buffers()]
    versions = [tensor._version for tensor in state]
    kept = list[Tensor]()

    def keep(tensor: Tensor) -> Tensor:
        kept.append(tensor)
        return tensor

    plain = PlainLayers(block)
    operations = _Operations(plain)
    further = mask_argument(takes_text_mask(block), x_BTD)
    sums = PassSums(None, 1)  # it refuses metrics of a wrong shape
    with sums.collecting(), sums.inside_block(torch.ones(1, tokens, device=device)):
        keeping = torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor)
        with keeping, _FusedAttention(operations), operations, torch.random.fork_rng(devices=[]):
            y_BTD = block(x_BTD, **further)
    name = f"The block {model.block!r}"
    if not isinstance(y_BTD, Tensor) or y_BTD.shape != x_BTD.shape:
        returned = list(y_BTD.shape) if isinstance(y_BTD, Tensor) else f"a {type(y_BTD).__name__}"
        raise PartError(
            f"{name} must return one tensor of its input's shape {list(x_BTD.shape)}, but returns {returned}."
        )
    after = [*block.parameters(), *block.buffers()]
    if list(map(id, after)) != list(map(id, state)) or [tensor._version for tensor in after] != versions:
        raise PartError(f"{name} changes a buffer in its forward pass, as batch norm does, so replicas would differ.")
    storages = {tensor.untyped_storage()._cdata: tensor.untyped_storage().nbytes() for tensor in kept}
    for tensor in state:
        storages.pop(tensor.untyped_storage()._cdata, None)
    return _Pass(operations.flops, sum(storages.values()), plain.found(), operations.is_random)


class _Operations(TorchDispatchMode):
    """Counts the FLOPs of matmuls and convolutions, as `sharding.plan.flops` does, and skips the matmuls."""

    def __init__(self, plain: PlainLayers) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._plain = plain
        self.flops = 0
        self.is_random = False

    def __torch_dispatch__(self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        self._plain.note(tree_leaves((args, kwargs)))
        self.is_random |= draws_numbers(func, args, kwargs or {})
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
        arguments = dict(zip(("query", "key", "value", "attn_mask", "dropout_p", "is_causal"), args, strict=False))
        arguments |= kwargs or {}
        query = arguments["query"]
        key = arguments["key"]
        value = arguments["value"]
        queries = query.shape[-2]
        keys = key.shape[-2]
        pairs = queries * (keys + 1) // 2 if arguments.get("is_causal") else queries * keys
        self._operations.flops += 2 * query.shape[:-2].numel() * pairs * (query.shape[-1] + value.shape[-1])
        self._operations.is_random |= bool(arguments.get("dropout_p"))
        return _Attended.apply(query, key, value)


class _Attended(torch.autograd.Function):
    """Stands in for fused attention: saves the same tensors for the backward pass, and computes nothing."""

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        output = query.new_full((*query.shape[:-1], value.shape[-1]), STAND_IN)
        ctx.save_for_backward(query, key, value, output)
        return output
