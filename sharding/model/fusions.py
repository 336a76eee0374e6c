"""The compiled forms of the `Kernels`: what lies between a block's matmuls and its attention, and the loss.

Each is a formula for the forward pass and one for the backward pass, which torch.compile makes into fused kernels. They
see neither modules nor documents, and the number of tokens is a symbol. So one graph serves all blocks and
microbatches. The matmuls stay outside, where the compiler would call the same library for them. That way ZeRO, tensor
parallelism, LoRA and deferred weight gradients work as they do without it.

Legend: B batch, T tokens, R all B x T tokens, D the last dimension, N heads, H head size, V vocabulary.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from functools import cache
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from sharding.parallel.fp8 import cast_to_fp8

BACKEND = "inductor"
MIX_ORDER = "triton.mix_order_reduction"
"""With this option of Inductor, the graph of the norm's backward pass would be only for some numbers of rows."""


def _norm(x: Tensor, weight_D: Tensor, eps: float) -> Tensor:
    fp32 = x.float()
    return fp32 * torch.rsqrt(fp32.square().mean(-1, keepdim=True) + eps) * weight_D.float()


def _norm_gradients(g: Tensor, x: Tensor, weight_D: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    fp32 = x.float()
    scale = torch.rsqrt(fp32.square().mean(-1, keepdim=True) + eps)
    unit = fp32 * scale
    g_unit = g * weight_D.float()
    g_x = scale * (g_unit - unit * (g_unit * unit).mean(-1, keepdim=True))
    return g_x.to(x.dtype), (g * unit).flatten(0, -2).sum(0).to(weight_D.dtype)


def _turn(x_RNH: Tensor, cos_RH: Tensor, sin_RH: Tensor) -> Tensor:
    """Apply the rotary embedding. With negated sines, this is its backward pass."""
    first, second = x_RNH.chunk(2, dim=-1)
    return x_RNH * cos_RH[:, None] + torch.cat((-second, first), dim=-1) * sin_RH[:, None]


# torch keeps its graphs by function, so each formula is a function of its own.


def _norm_forward(x_RD: Tensor, weight_D: Tensor, eps: float) -> Tensor:
    return _norm(x_RD, weight_D, eps).to(x_RD.dtype)


def _norm_backward(g_RD: Tensor, x_RD: Tensor, weight_D: Tensor, eps: float) -> tuple[Tensor, ...]:
    return _norm_gradients(g_RD.float(), x_RD, weight_D, eps)


def _rotation_forward(x_RNH: Tensor, cos_RH: Tensor, sin_RH: Tensor) -> Tensor:
    return _turn(x_RNH.float(), cos_RH, sin_RH).to(x_RNH.dtype)


def _rotation_backward(g_RNH: Tensor, cos_RH: Tensor, sin_RH: Tensor) -> tuple[Tensor, ...]:
    return (_turn(g_RNH.float(), cos_RH, -sin_RH).to(g_RNH.dtype),)


def _normed_rotation_forward(x_RNH: Tensor, weight_H: Tensor, cos_RH: Tensor, sin_RH: Tensor, eps: float) -> Tensor:
    return _turn(_norm(x_RNH, weight_H, eps), cos_RH, sin_RH).to(x_RNH.dtype)


def _normed_rotation_backward(
    g_RNH: Tensor, x_RNH: Tensor, weight_H: Tensor, cos_RH: Tensor, sin_RH: Tensor, eps: float
) -> tuple[Tensor, ...]:
    return _norm_gradients(_turn(g_RNH.float(), cos_RH, -sin_RH), x_RNH, weight_H, eps)


def _swiglu_forward(gate: Tensor, up: Tensor) -> Tensor:
    return (torch.nn.functional.silu(gate.float()) * up.float()).to(gate.dtype)


def _swiglu_backward(g: Tensor, gate: Tensor, up: Tensor) -> tuple[Tensor, ...]:
    fp32 = gate.float()
    sigmoid = fp32.sigmoid()
    g_silu = g.float() * sigmoid
    return (g_silu * up.float() * (1 + fp32 * (1 - sigmoid))).to(gate.dtype), (g_silu * fp32).to(up.dtype)


def _loss_with_gradient(logits_RV: Tensor, index_R1: Tensor, ones_R1: Tensor, z_loss: float) -> tuple[Tensor, Tensor]:
    fp32_RV = logits_RV.float()
    # Inductor knows this form of the softmax, and finds its maximum and its sum in one pass over the logits.
    largest_R1 = fp32_RV.amax(1, keepdim=True)
    log_z_R1 = largest_R1 + (fp32_RV - largest_R1).exp().sum(1, keepdim=True).log()
    is_label_RV = torch.arange(logits_RV.shape[1], device=logits_RV.device) == index_R1
    # The cross-entropy's gradient is softmax - one-hot. The z-loss, z * log^2 Z, adds 2 z log Z * softmax.
    g_RV = (fp32_RV - log_z_R1).exp() * (1 + 2 * z_loss * log_z_R1) - is_label_RV * ones_R1
    return logits_RV.gather(1, index_R1).float() - log_z_R1, g_RV.to(logits_RV.dtype)


@cache
def _compiled(formula: Callable[..., Any], backend: str) -> Callable[..., Any]:
    with mock.patch.dict(os.environ, TORCHDYNAMO_DISABLE="0"):  # `keep_compiler_off` may have set it
        mixes = backend == "inductor" and MIX_ORDER in importlib.import_module("torch._inductor").list_options()
        options: dict[str, Any] | None = {MIX_ORDER: False} if mixes else None
        return torch.compile(formula, backend=backend, fullgraph=True, dynamic=False, options=options)


class _Fused(torch.autograd.Function):
    """Joins a forward and a backward formula into one differentiable function.

    It keeps the inputs from `first_kept` on. The backward formula returns the gradients of the first inputs.
    """

    @staticmethod
    def forward(ctx: Any, forward: Any, backward: Any, first_kept: int, *inputs: Tensor) -> Tensor:
        ctx.formula = backward
        ctx.save_for_backward(*inputs[first_kept:])
        y: Tensor = forward(*inputs)
        return y

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        input_gradients = ctx.formula(gradients[0], *ctx.saved_tensors)
        needed = ctx.needs_input_grad[3:]
        return (
            None,
            None,
            None,
            *(input_gradients[number] if is_needed else None for number, is_needed in enumerate(needed)),
        )


class Fusions:
    """Has a method for each of the `Kernels`, with the same arguments."""

    def __init__(self) -> None:
        self.may_compile = True
        """If not, inputs for which there is no graph get the formula as it is, so no pass waits for the compiler."""

    def norm(self, x: Tensor, weight_D: Tensor, eps: float) -> Tensor:
        """See `rms_norm`."""
        return self._apply(_norm_forward, _norm_backward, (x.flatten(0, -2), weight_D), eps).view(x.shape)

    def rotation(self, x_BTNH: Tensor, cos_TH: Tensor, sin_TH: Tensor) -> Tensor:
        """See `rotated_heads`."""
        inputs = x_BTNH.flatten(0, 1), *_for_all_rows(len(x_BTNH), cos_TH, sin_TH)
        return self._apply(_rotation_forward, _rotation_backward, inputs, first_kept=1).view(x_BTNH.shape)

    def normed_rotation(self, x_BTNH: Tensor, weight_H: Tensor, eps: float, cos_TH: Tensor, sin_TH: Tensor) -> Tensor:
        """See `normed_rotated_heads`."""
        inputs = x_BTNH.flatten(0, 1), weight_H, *_for_all_rows(len(x_BTNH), cos_TH, sin_TH)
        return self._apply(_normed_rotation_forward, _normed_rotation_backward, inputs, eps).view(x_BTNH.shape)

    def swiglu(self, gate: Tensor, up: Tensor) -> Tensor:
        """See `swiglu`."""
        return self._apply(_swiglu_forward, _swiglu_backward, (gate.flatten(0, -2), up.flatten(0, -2))).view(gate.shape)

    def loss(self, logits_RV: Tensor, index_R1: Tensor, ones_R1: Tensor, z_loss: float) -> tuple[Tensor, Tensor]:
        """See `logit_gradient`."""
        with torch.no_grad():
            results: tuple[Tensor, Tensor] = self._call(_loss_with_gradient, (logits_RV, index_R1, ones_R1), (z_loss,))
        return results

    def fp8_cast(self, x_RD: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor, Tensor]:
        """See `cast_to_fp8`. The width is a symbol, too, so one graph for each type serves all layers of any model."""
        with torch.no_grad():
            results: tuple[Tensor, Tensor, Tensor] = self._call(cast_to_fp8, (x_RD,), (dtype,), fixed_dims=0)
        return results

    def _apply(
        self,
        forward: Callable[..., Tensor],
        backward: Callable[..., tuple[Tensor, ...]],
        inputs: tuple[Tensor, ...],
        *constants: float,
        first_kept: int = 0,
    ) -> Tensor:
        y: Tensor = _Fused.apply(
            lambda *tensors: self._call(forward, tensors, constants),
            lambda *tensors: self._call(backward, tensors, constants),
            first_kept,
            *inputs,
        )
        return y

    def _call(
        self,
        formula: Callable[..., Any],
        tensors: tuple[Tensor, ...],
        constants: tuple[float | torch.dtype, ...],
        fixed_dims: int = 1,
    ) -> Any:
        """Call a formula in its compiled form. The last `fixed_dims` dimensions have fixed sizes in its graph."""
        # A graph serves only tensors with the same strides, class and `requires_grad`, so these are made alike.
        plain = [tensor.contiguous().view(-1).view(tensor.shape).detach() for tensor in tensors]
        compiled = _compiled(formula, BACKEND)
        if not self.may_compile:
            with torch.compiler.set_stance("eager_on_recompile"):
                return compiled(*plain, *constants)
        for tensor in plain:
            for dim in range(tensor.dim() - fixed_dims):  # tokens and heads
                torch._dynamo.maybe_mark_dynamic(tensor, dim)
        return compiled(*plain, *constants)


def _for_all_rows(batch: int, *tables_TH: Tensor) -> tuple[Tensor, ...]:
    """Repeat rotary tables for each row of the batch, to match inputs whose rows are flattened."""
    return tables_TH if batch == 1 else tuple(table_TH.repeat(batch, 1) for table_TH in tables_TH)
