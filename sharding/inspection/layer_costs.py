"""Measures the FLOPs, activations and cache of each kind of layer at its real size, on tensors without memory.

Layers with the same tensors are of one *kind*, which is measured once. A layer runs at two lengths, which separates
what a token costs from what a pair of tokens costs. The estimates of time and memory build on these costs.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.flop_counter import FlopCounterMode

from sharding.architecture import Architecture, LayerCosts
from sharding.generic.cache import StageCache
from sharding.generic.conversion import convert_layer
from sharding.generic.library import empty_model
from sharding.generic.shell import LayerCall, Shell, end_pass, zeros_without_memory

TOKENS = 256
"""The shorter of the two lengths. Recurrent layers pad a sequence to chunks of up to this many tokens."""
TOKENS_WITH_VALUES = 16
"""The shorter length for a layer that has to compute on the CPU, because its code reads values."""


class _FusedAttention(TorchFunctionMode):
    """Counts attention as its fused kernels compute it. Without memory, torch would keep all scores instead."""

    def __init__(self) -> None:
        super().__init__()
        self.flops = 0
        self.kept: list[Tensor] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not nn.functional.scaled_dot_product_attention or len(args) < 3:
            return func(*args, **(kwargs or {}))
        q, k, v = args[:3]
        if q.shape[1] % k.shape[1] or q.shape[-1] != k.shape[-1]:  # the narrow copy may have hidden that
            raise ValueError(f"{q.shape[1]} heads of {q.shape[-1]} cannot attend to {k.shape[1]} of {k.shape[-1]}")
        y = (q.sum() + k.sum() + v.sum()) + q.new_zeros(*q.transpose(1, 2).shape[:-1], v.shape[-1]).transpose(1, 2)
        self.flops += (q.numel() + y.numel()) * k.shape[-2]  # the causal half of two matmuls
        self.kept += [q, k, v, y]
        return y


def layer_costs(architecture: Architecture, max_positions: int) -> tuple[list[LayerCosts], bool]:
    """Return the costs of each kind of layer, and whether all of them work in bf16."""
    longest = max(1, max_positions // 2)
    in_fp32 = list(costs_in_type(architecture, longest, torch.float32))
    try:
        in_bf16 = list(costs_in_type(architecture, longest, torch.bfloat16))
    except RuntimeError:
        in_bf16 = in_fp32
    costs = [
        wide._replace(bf16_activations=narrow.activations, bf16_pair_activations=narrow.pair_activations)
        for wide, narrow in zip(in_fp32, in_bf16, strict=True)
    ]
    return costs, in_bf16 is not in_fp32


def costs_in_type(architecture: Architecture, longest: int, dtype: torch.dtype) -> Iterator[LayerCosts]:
    """Yield the costs of each kind of layer in one dtype: on the meta device if possible, or else on the CPU."""
    shell = Shell(empty_model(architecture.config, dtype), architecture.layers_path, architecture.returns, "cpu")
    for number, kind in enumerate(architecture.kinds):
        layer = architecture.layers.index(number)
        convert_layer(shell.layers[layer], kind.tensors, shell.in_fp32).to(dtype)
        try:
            yield _costs(shell, architecture, layer, min(TOKENS, longest), "meta")
        except RuntimeError, NotImplementedError:
            yield _costs(shell, architecture, layer, min(TOKENS_WITH_VALUES, longest), "cpu")


def _costs(shell: Shell, architecture: Architecture, layer: int, tokens: int, device: str) -> LayerCosts:
    """Measure a layer at `tokens` and at twice as many, and split its costs into those per token and per pair."""
    for module in shell.layers[layer].modules():
        for name, tensor in list(module.named_parameters(recurse=False)):
            module._parameters[name] = nn.Parameter(zeros_without_memory(tensor, device))
        plain = {name: tensor for name, tensor in vars(module).items() if isinstance(tensor, Tensor)}
        vars(module).update({name: zeros_without_memory(tensor, device) for name, tensor in plain.items()})
    short_flops, matrix_flops, short_kept, short_cache = _measure(shell, architecture, layer, tokens, device)
    long_flops, _, long_kept, long_cache = _measure(shell, architecture, layer, 2 * tokens, device)

    def of_token_and_pair(once: int, twice: int) -> tuple[int, int]:
        # With cost(n) = token * n + pair * n^2: twice - 2 * once = 2 * pair * n^2, and twice / 2n = token + pair * 2n.
        pair = max(0, round((twice - 2 * once) / (2 * tokens**2)))
        return max(0, twice // (2 * tokens) - pair * 2 * tokens), pair

    flops = of_token_and_pair(short_flops, long_flops)
    kept = of_token_and_pair(short_kept, long_kept)
    cache = max(0, long_cache - short_cache) // tokens
    return LayerCosts(*flops, min(flops[0], matrix_flops // tokens), *kept, cache, max(0, short_cache - cache * tokens))


def _measure(shell: Shell, architecture: Architecture, layer: int, tokens: int, device: str) -> tuple[int, ...]:
    """Run one layer. Return its FLOPs, those with weights, the bytes kept for backward, and those of the cache."""
    module = shell.layers[layer]
    attention = _FusedAttention()
    counter = FlopCounterMode(display=False)
    cache = None
    if architecture.has_cache:
        cache = StageCache(shell.model.config, range(layer, layer + 1), keeps_all=architecture.can_roll_back).inner

    def compute(call: LayerCall) -> Tensor:
        if call.layer < layer:
            return call.x
        x, args, kwargs = tree_map_only(Tensor, lambda tensor: tensor.to(device), (call.x, call.args, call.kwargs))
        keeping = torch.autograd.graph.saved_tensors_hooks(attention.kept.append, lambda _: x)
        with torch.enable_grad(), keeping, counter, attention:
            module(x.detach().requires_grad_().clone(), *args, **kwargs)
        return end_pass(x)

    with torch.no_grad():
        shell.run(torch.ones(1, tokens, dtype=torch.int64), compute, cache=cache)
    kept = {tensor.untyped_storage() for tensor in attention.kept}  # the weights among them have a single element
    if cache is None:  # a stage keeps its inputs, and may begin at any layer
        cached = tokens * architecture.width * torch.float32.itemsize
    else:
        cached = sum(tensor.nbytes for tensor in tree_leaves(vars(cache.layers[layer])) if isinstance(tensor, Tensor))
    flops = counter.get_total_flops() + attention.flops
    # Counted below `linear`, which DeepSpeed replaces in a process that has used ZeRO 3.
    by_operation = counter.get_flop_counts().get("Global", {})
    matrix_flops = sum(by_operation.get(operation, 0) for operation in (torch.ops.aten.mm, torch.ops.aten.addmm))
    return flops, matrix_flops, sum(storage.nbytes() for storage in kept), cached
