"""Causal attention in rows that are packed with several documents, each of which sees only itself.

All rows of a microbatch become one. A GPU computes it in one call of a kernel for variable lengths, which needs no mask
and skips what no document sees. Other devices have no such kernel, and a mask would cost them the square of a row's
length, so they take one document after the other.

Legend: R all tokens of a microbatch, N query heads, K key/value heads, H head size, E documents.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate

import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.model.kernels import causal_attention

_CAUSAL_MASK = 1
"""The number by which torch's memory-efficient attention knows the causal mask."""


@dataclass(frozen=True)
class _Boundaries:
    starts: Tensor
    """The first token of each document, and then the number of all tokens, as int32 on the device."""
    longest: int


@lru_cache(maxsize=64)
@torch.inference_mode(False)  # a training pass may get what an evaluation has made
def _boundaries(lengths: tuple[int, ...], device: torch.device) -> _Boundaries:
    """Return where the documents begin. The result is cached, so all layers of a pass share one copy to the device."""
    starts_E = torch.tensor([0, *accumulate(lengths)], dtype=torch.int32)
    return _Boundaries(starts_E.to(device, non_blocking=True), max(lengths))


def document_attention(q_1NRH: Tensor, k_1KRH: Tensor, v_1KRH: Tensor, lengths: list[int]) -> Tensor:
    """Return [1, N, R, H] for documents that have these lengths and follow each other."""
    device = accelerator(q_1NRH.device)
    # All three kernels take the layout of the projections, so that neither pass has to copy its inputs.
    q_1RNH, k_1RKH, v_1RKH = (x.transpose(1, 2) for x in (q_1NRH, k_1KRH, v_1KRH))
    is_traced = torch.compiler.is_compiling()
    if not is_traced and device.has_varlen_flash(q_1NRH, k_1KRH, v_1KRH):
        y_1RNH = flash_documents(q_1RNH, k_1RKH, v_1RKH, lengths)
    elif not is_traced and device.has_varlen_efficient(q_1NRH, k_1KRH, v_1KRH):
        y_1RNH = _memory_efficient(q_1RNH, k_1RKH, v_1RKH, _boundaries(tuple(lengths), q_1NRH.device))
    else:
        y_1RNH = _one_by_one(q_1RNH, k_1RKH, v_1RKH, lengths)
    return y_1RNH.transpose(1, 2)


def flash_documents(
    q_1RNH: Tensor, k_1RKH: Tensor, v_1RKH: Tensor, lengths: list[int], scale: float | None = None
) -> Tensor:
    """Return [1, R, N, H] on a device that `has_varlen_flash`. The default scale is 1 / sqrt(H).

    This is the operator behind torch's `varlen_attn`, whose own arguments differ between torch 2.11 and 2.16.
    """
    documents = _boundaries(tuple(lengths), q_1RNH.device)
    starts_E = documents.starts
    longest = documents.longest
    inputs = (x.squeeze(0) for x in (q_1RNH, k_1RKH, v_1RKH))
    y_RNH: Tensor = torch.ops.aten._flash_attention_forward(
        *inputs, starts_E, starts_E, longest, longest, 0.0, is_causal=True, return_debug_mask=False, scale=scale
    )[0]
    return y_RNH.unsqueeze(0)


def _memory_efficient(q_1RNH: Tensor, k_1RNH: Tensor, v_1RNH: Tensor, documents: _Boundaries) -> Tensor:
    """Compute attention with torch's memory-efficient kernel, which serves fp32 and older GPUs."""
    starts_E = documents.starts
    longest = documents.longest
    bias = None
    dropout = 0.0
    y_1RNH: Tensor = torch.ops.aten._efficient_attention_forward(
        q_1RNH,
        k_1RNH,
        v_1RNH,
        bias,
        starts_E,
        starts_E,
        longest,
        longest,
        dropout,
        _CAUSAL_MASK,
        compute_log_sumexp=True,
    )[0]
    return y_1RNH


def _one_by_one(q_1RNH: Tensor, k_1RKH: Tensor, v_1RKH: Tensor, lengths: list[int]) -> Tensor:
    apart = (torch.split(x, lengths, 1) for x in (q_1RNH, k_1RKH, v_1RKH))
    outputs = [causal_attention(*(x.transpose(1, 2) for x in document)) for document in zip(*apart, strict=True)]
    return torch.cat([y.transpose(1, 2) for y in outputs], 1)
