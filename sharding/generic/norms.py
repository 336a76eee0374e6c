"""Gives the RMS norms of transformers' layers the GPU's fused kernel.

transformers writes a norm as seven operators in fp32, which move ten times the bytes. Its models have many kinds under
similar names, so a norm is replaced only if it computes the usual formula on a sample.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partialmethod

import torch
from torch import Tensor, nn
from torch.func import functional_call

from sharding.generic.conversion import override
from sharding.model.kernels import rms_norm

_NAMES_OF_EPS = ("variance_epsilon", "eps")


def fuse_norms(layers: nn.Module) -> None:
    """Change the usual RMS norms of layers on the meta device."""
    for module in layers.modules():
        if type(module).__name__.endswith("RMSNorm") and _is_usual(module):
            override(module, "forward", partialmethod(_fused_forward, type(module).forward))


def _eps(module: nn.Module) -> float | None:
    return next((float(vars(module)[name]) for name in _NAMES_OF_EPS if vars(module).get(name)), None)


def _fused_forward(module: nn.Module, usual: Callable[[nn.Module, Tensor], Tensor], x: Tensor) -> Tensor:
    weight_D = module.weight
    eps = _eps(module)
    assert isinstance(weight_D, Tensor) and eps is not None
    if x.dtype is not weight_D.dtype:  # models differ in the type of the result then
        return usual(module, x)
    return rms_norm(x, weight_D, eps)


def _is_usual(module: nn.Module) -> bool:
    """Whether it computes x / rms(x) * weight over the last dimension, and keeps the type of x."""
    eps = _eps(module)
    state = module.state_dict()
    takes_one_tensor = len(inspect.signature(module.forward).parameters) == 1
    if eps is None or not takes_one_tensor or list(state) != ["weight"] or state["weight"].dim() != 1:
        return False
    generator = torch.Generator().manual_seed(0)
    samples = torch.randn(3, len(state["weight"]), generator=generator, device="cpu")
    weight_D = samples[0]
    x_1TD = samples[None, 1:] * eps**0.5  # so that the place of eps in the formula matters
    try:
        found = functional_call(module, {"weight": weight_D}, x_1TD)
        narrow = functional_call(module, {"weight": weight_D.bfloat16()}, x_1TD.bfloat16())
    except RuntimeError, ValueError:  # it wants another shape
        return False
    expected = rms_norm(x_1TD, weight_D, eps)
    is_alike = isinstance(found, Tensor) and found.shape == expected.shape and narrow.dtype is torch.bfloat16
    return is_alike and torch.allclose(found, expected, rtol=1e-4, atol=1e-6)
