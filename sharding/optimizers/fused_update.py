"""Updates a parameter on a GPU with one AdamW kernel instead of sixteen.

Replicas must keep equal bits, so a shard uses the kernel only after `has_equal_bits` has compared it with the plain
update on the CPU. `computed` is the copy of the weights that the module computes with.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence

import torch
from torch import Tensor

from sharding.optimizers.reproducible import AdamW, UpdateRule, update_elements

_TRIAL_ELEMENTS = 1 << 16
_TRIAL_GROUP = {"betas": (0.9, 0.95), "lr": 3e-4, "eps": 1e-8, "weight_decay": 0.1}
_TRIAL_SCALE = 0.37


def fused_update(
    rule: UpdateRule,
    factors: Sequence[float],
    weights: Tensor,
    gradient: Tensor,
    state: Sequence[Tensor],
    scale: float,
    computed: Tensor,
) -> bool:
    """Do what `update_elements` does, and round the new weights into `computed`. All tensors are flat.

    Returns False, and changes nothing, if there is no kernel for this rule or a tensor is not on the GPU.
    """
    tensors = (weights, gradient, computed, *state)
    if type(rule) is not AdamW or not all(tensor.is_cuda and tensor.is_contiguous() for tensor in tensors):
        return False
    importlib.import_module("sharding.optimizers.adamw_kernel").update(
        factors, weights, gradient, state, scale, computed
    )
    return True


def has_equal_bits(device: str, dtype: torch.dtype) -> bool:
    """Compile the kernel for a module of this type, and compare it with the CPU. Raises what the compiler raises."""
    generator = torch.Generator().manual_seed(0)
    # The squares of the smallest values are subnormal, which a kernel must not flush to zero.
    magnitudes = torch.empty(_TRIAL_ELEMENTS).uniform_(-60, 2, generator=generator).exp()
    weights, gradient, mean, root = torch.randn(4, _TRIAL_ELEMENTS, generator=generator) * magnitudes
    expected = [weights, mean, root.square()]
    on_gpu = [values.to(device, copy=True) for values in expected]
    computed = on_gpu[0].to(dtype)
    rule = AdamW()
    factors = rule.factors(_TRIAL_GROUP, {"step": 7.0})
    if not fused_update(rule, factors, on_gpu[0], gradient.to(device), on_gpu[1:], _TRIAL_SCALE, computed):
        return False
    update_elements(rule, factors, weights, gradient, expected[1:], _TRIAL_SCALE)
    pairs = zip((*on_gpu, computed), (*expected, weights.to(dtype)), strict=True)
    return all(torch.equal(ours.cpu().view(torch.uint8), theirs.view(torch.uint8)) for ours, theirs in pairs)
