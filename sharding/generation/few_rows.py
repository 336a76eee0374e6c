"""Computes a layer for the few rows of a decoding step, in fp32 on a CPU.

Each product pushes torch's own code out of the processor's caches, so every small call between two products costs tens
of microseconds, on one core. Here torch only multiplies and attends, in buffers whose views are made once. numpy, whose
calls are much shorter, does the rest in the same memory.

Legend: R rows, D hidden size, N heads, H head size.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from sharding.config import ModelConfig
from sharding.generation.batch import Array
from sharding.generation.paged_cache import AttentionPlan, PagedCache
from sharding.generation.weights import DecoderWeights, LayerWeights

MOST_ROWS = 16
"""With more rows, the arithmetic outweighs the calls."""


@dataclass(frozen=True)
class _BoundLayer:
    """The weights of one block. Each projection reads one buffer and writes another."""

    attention_norm: Array
    qkv: Callable[[], object]
    head_norms: tuple[Array, ...]
    out: Callable[[], object]
    ffn_norm: Array
    gate_up: Callable[[], object]
    down: Callable[[], object]


class FewRows:
    """The layers of a stage for batches of exactly this many rows, without tensor parallelism."""

    def __init__(self, model: ModelConfig, weights: DecoderWeights, cache: PagedCache, rows: int) -> None:
        self._cache = cache
        self._eps = model.norm_eps
        heads = model.num_heads
        kv_heads = model.num_kv_heads
        size = model.head_size
        inner = model.intermediate_size
        widths = model.hidden_size, (heads + 2 * kv_heads) * size, heads * size, 2 * inner, inner, model.hidden_size
        normed, qkv, attended, gate_up, gated, added = (torch.empty(rows, one, dtype=torch.float32) for one in widths)
        self._normed = normed.numpy()
        self._gated = gated.numpy()
        self._added = added.numpy()
        self._attended = attended
        self._gate, self._up = np.split(gate_up.numpy(), 2, 1)
        qkv_RNH = qkv.view(rows, -1, size)
        self._queries = qkv_RNH[:, :heads]
        self._keys_and_values = qkv_RNH[:, heads:]
        self._queries_and_keys = np.split(qkv_RNH.numpy(), (heads, heads + kv_heads), 1)[:2]
        self._rotary_qk = qkv.numpy().reshape(rows, -1, 2, size // 2)[:, : heads + kv_heads]

        def bound(layer: LayerWeights) -> _BoundLayer:
            return _BoundLayer(
                layer.attention_norm.numpy(),
                layer.qkv.bound(normed, qkv),
                tuple(one.numpy() for one in (layer.q_norm, layer.k_norm) if one is not None),
                layer.out.bound(attended, added),
                layer.ffn_norm.numpy(),
                layer.gate_up.bound(normed, gate_up),
                layer.down.bound(gated, added),
            )

        self._layers = list(map(bound, weights.layers))

    def forward(self, given_RD: Tensor, layers: range, plan: AttentionPlan, angles: tuple[Tensor, Tensor]) -> Tensor:
        """Return the rows after these layers of the stage. The angles are cosines and signed sines, [R, 1, H]."""
        x_RD = given_RD.numpy().copy()
        rotary_qk = self._rotary_qk
        cos, sin = (one.numpy().reshape(len(x_RD), 1, 2, -1) for one in angles)
        with np.errstate(all="ignore"):  # the last stage reports values that are not finite
            for index in layers:
                layer = self._layers[index]
                self._norm(x_RD, layer.attention_norm, self._normed)
                layer.qkv()
                for heads_RNH, weight_H in zip(self._queries_and_keys, layer.head_norms, strict=False):
                    self._norm(heads_RNH, weight_H, heads_RNH)
                np.add(rotary_qk * cos, rotary_qk[:, :, ::-1] * sin, rotary_qk)
                self._attended.copy_(self._cache.attend(index, plan, self._queries, self._keys_and_values))
                layer.out()
                x_RD += self._added
                self._norm(x_RD, layer.ffn_norm, self._normed)
                layer.gate_up()
                np.divide(self._gate * self._up, np.exp(-self._gate) + 1.0, self._gated)
                layer.down()
                x_RD += self._added
        return torch.from_numpy(x_RD)

    def _norm(self, x: Array, weight: Array, out: Array) -> None:
        if x.size == weight.size:  # Python's own arithmetic is faster for a single number
            factor = (float(np.vdot(x, x)) / weight.size + self._eps) ** -0.5
        else:
            factor = (np.add.reduce(x * x, -1, keepdims=True) / weight.size + self._eps) ** -0.5
        np.multiply(x * factor, weight, out)
