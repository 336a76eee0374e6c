"""The eager forms of what lies between a block's matmuls: RMSNorm, rotation, SwiGLU and causal attention.

Norm and rotation have backward passes of their own: fewer passes over memory, and less to keep, than autograd's.
`sharding.model.fusions` has the compiled forms. In a block that is compiled as a whole,
torch.compile gets the plain formulas, which it fuses by itself.

Legend: B batch, T tokens, D the last dimension, N query heads, K key/value heads, H head size.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn.functional import scaled_dot_product_attention, silu

from sharding.accelerators import accelerator
from sharding.parallel.fp8 import Cast, cast_to_fp8

# torch's attention on a CPU skips hidden keys only in blocks of 512, so it computes shorter sequences as a square.
QUERY_BLOCK = 64
MAX_BLOCKED_TOKENS = 512

_HAS_GROUPED_KERNEL = torch.__version__ >= "2.13"
"""The oldest torch whose private kernels were tried with fewer key/value heads than query heads."""


def rms_norm(x: Tensor, weight_D: Tensor, eps: float) -> Tensor:
    """Return x / rms(x) * weight, computed in fp32, in the type of x."""
    if torch.compiler.is_compiling():
        fp32 = x.float()
        return (fp32 * torch.rsqrt(fp32.square().mean(dim=-1, keepdim=True) + eps) * weight_D.float()).to(x.dtype)
    if accelerator(x.device).fuses_norm and x.dtype is weight_D.dtype:
        return torch.rms_norm(x, weight_D.shape, weight_D, eps)
    y: Tensor = _RMSNorm.apply(x, weight_D, eps)
    return y


class _RMSNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight_D: Tensor, eps: float) -> Tensor:
        fp32 = x.float()
        y = fp32.square()
        scale = y.mean(dim=-1, keepdim=True).add_(eps).rsqrt_()
        ctx.save_for_backward(x, weight_D, scale)
        return torch.mul(fp32, scale, out=y).mul_(weight_D).to(x.dtype)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, Tensor | None, None]:
        """Compute the gradients with LayerNorm's fused kernel, given a mean of 0.

        That kernel also subtracts a mean from the input's gradient, which is added back here.
        """
        x, weight_D, scale = ctx.saved_tensors
        g = gradients[0].float().contiguous()
        fp32_D = weight_D.float()
        wanted = [*ctx.needs_input_grad[:2], False]
        scale = scale.contiguous()
        g_x, g_D, _ = torch.ops.aten.native_layer_norm_backward(
            g, x.float(), fp32_D.shape, torch.zeros_like(scale), scale, fp32_D, None, wanted
        )
        if wanted[0]:
            g_x = g_x.addcmul_((g @ fp32_D).unsqueeze(-1), scale, value=1 / len(fp32_D)).to(x.dtype)
        return g_x if wanted[0] else None, g_D.to(weight_D.dtype) if wanted[1] else None, None


def rotated(x: Tensor, cos_H: Tensor, sin_H: Tensor) -> Tensor:
    """Rotate each pair (i, i + H/2) by its angle, which both halves of the tables have; in fp32, in the type of x."""
    if torch.compiler.is_compiling():
        first, second = x.float().chunk(2, dim=-1)
        return (x.float() * cos_H + torch.cat((-second, first), dim=-1) * sin_H).to(x.dtype)
    y: Tensor = _Rotation.apply(x, cos_H, sin_H)
    return y


def _turn(x: Tensor, cos_H: Tensor, sin_H: Tensor, direction: int) -> Tensor:
    """Rotate x forwards (`direction` 1) or backwards (-1).

    The result has the layout of x, so that neither attention nor a projection has to copy it.
    """
    source = x if accelerator(x.device).casts_in_kernels else x.float()
    sines = sin_H[..., : x.shape[-1] // 2]
    fp32 = source * cos_H
    y = fp32 if source.dtype is fp32.dtype else torch.empty_like(fp32, dtype=x.dtype)
    first, second = source.chunk(2, dim=-1)
    fp32_first, fp32_second = fp32.chunk(2, dim=-1)
    y_first, y_second = y.chunk(2, dim=-1)
    torch.addcmul(fp32_first, second, sines, value=-direction, out=y_first)
    torch.addcmul(fp32_second, first, sines, value=direction, out=y_second)
    return y.to(x.dtype)


class _Rotation(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, cos_H: Tensor, sin_H: Tensor) -> Tensor:
        ctx.tables = cos_H, sin_H  # all microbatches share them, so they are no activations
        return _turn(x, cos_H, sin_H, 1)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        cos_H, sin_H = ctx.tables
        return _turn(gradients[0], cos_H, sin_H, -1), None, None


def rotated_heads(x_BTNH: Tensor, cos_TH: Tensor, sin_TH: Tensor) -> Tensor:
    """Return `rotated` queries or keys."""
    return rotated(x_BTNH, cos_TH[:, None], sin_TH[:, None])


def normed_rotated_heads(x_BTNH: Tensor, weight_H: Tensor, eps: float, cos_TH: Tensor, sin_TH: Tensor) -> Tensor:
    """Return queries or keys after the RMS norm of each head and the rotary embedding."""
    return rotated_heads(rms_norm(x_BTNH, weight_H, eps), cos_TH, sin_TH)


def swiglu(gate: Tensor, up: Tensor) -> Tensor:
    """Return silu(gate) * up."""
    return silu(gate) * up


def logit_gradient(logits_nV: Tensor, index_n1: Tensor, ones_n1: Tensor, z_loss: float) -> tuple[Tensor, Tensor]:
    """Return the logarithm of each label's probability in fp32, and the gradient of the logits in their type.

    Args:
        logits_nV: of n tokens, for a vocabulary of V.
        index_n1: the labels.
        ones_n1: 1 for a token that counts, and else 0.
        z_loss: adds the gradient of z_loss * log^2 Z.
    """
    log_nV = logits_nV.log_softmax(1, dtype=torch.float32)
    chosen_n1 = log_nV.gather(1, index_n1)
    p_nV = log_nV.exp_()
    if z_loss:
        log_z_n1 = logits_nV.gather(1, index_n1) - chosen_n1
        p_nV.mul_(1 + 2 * z_loss * log_z_n1)
    dtype = logits_nV.dtype
    del logits_nV  # before the gradient takes its place
    return chosen_n1, p_nV.scatter_add_(1, index_n1, -ones_n1).to(dtype)


@dataclass(frozen=True)
class Kernels:
    """The functions that a pass of the built-in decoder calls between its matmuls. Each may be a compiled one."""

    norm: Callable[[Tensor, Tensor, float], Tensor] = rms_norm
    rotation: Callable[[Tensor, Tensor, Tensor], Tensor] = rotated_heads
    normed_rotation: Callable[..., Tensor] = normed_rotated_heads
    swiglu: Callable[[Tensor, Tensor], Tensor] = swiglu
    loss: Callable[[Tensor, Tensor, Tensor, float], tuple[Tensor, Tensor]] = logit_gradient
    fp8_cast: Cast = cast_to_fp8


EAGER = Kernels()


def causal_attention(q_BNTH: Tensor, k_BKTH: Tensor, v_BKTH: Tensor) -> Tensor:
    """Return [B, N, T, H]. On a CPU, each block of queries gets only the keys up to its end: a quarter less time."""
    tokens = q_BNTH.shape[2]
    grouped = k_BKTH.shape[1] != q_BNTH.shape[1]
    blocks_are_faster = _HAS_GROUPED_KERNEL and q_BNTH.is_cpu and 2 * QUERY_BLOCK <= tokens <= MAX_BLOCKED_TOKENS
    if (
        not blocks_are_faster or torch.compiler.is_compiling() or torch.overrides.has_torch_function((q_BNTH,))
    ):  # is traced
        return scaled_dot_product_attention(q_BNTH, k_BKTH, v_BKTH, is_causal=True, enable_gqa=grouped)
    y_BNTH: Tensor = _BlockedAttention.apply(q_BNTH, k_BKTH, v_BKTH)
    return y_BNTH


def _blocks(q_BNTH: Tensor) -> Iterator[tuple[slice, slice, Tensor]]:
    """Yield the queries of each block, the keys that they see, and the mask."""
    tokens = q_BNTH.shape[2]
    mask_TT = q_BNTH.new_full((tokens, tokens), -torch.inf).triu_(1)
    for first in range(0, tokens, QUERY_BLOCK):
        queries = slice(first, first + QUERY_BLOCK)
        keys = slice(first + QUERY_BLOCK)
        yield queries, keys, mask_TT[queries, keys]


class _BlockedAttention(torch.autograd.Function):
    """Causal attention on a CPU, one block of queries at a time.

    It calls torch's kernels itself, because autograd would keep each block's output besides the whole one.
    """

    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        y = torch.empty_like(q)
        sums = []
        for queries, keys, mask in _blocks(q):
            y[:, :, queries], log_sums = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu(
                q[:, :, queries], k[:, :, keys], v[:, :, keys], attn_mask=mask
            )
            sums.append(log_sums)
        ctx.save_for_backward(q, k, v, y, *sums)
        return y

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        q, k, v, y, *sums = ctx.saved_tensors
        g_q = torch.empty_like(q)
        g_k = torch.zeros_like(k, dtype=torch.float32)
        g_v = torch.zeros_like(v, dtype=torch.float32)
        for (queries, keys, mask), log_sums in zip(_blocks(q), sums, strict=True):
            inputs = gradients[0][:, :, queries], q[:, :, queries], k[:, :, keys], v[:, :, keys], y[:, :, queries]
            g_q[:, :, queries], of_k, of_v = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward(
                *inputs, log_sums, 0.0, False, attn_mask=mask
            )
            g_k[:, :, keys].add_(of_k)
            g_v[:, :, keys].add_(of_v)
        return g_q, g_k.to(k.dtype), g_v.to(v.dtype)
