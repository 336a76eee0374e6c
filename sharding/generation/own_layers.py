"""Computes the layers of Tessera's built-in decoder for pieces of many sequences at once.

It is the model of `sharding.model`, without modules and gradients. The tokens of all pieces are rows of one matrix, so
the weights are read once for a batch.

Legend: R rows, D hidden size, W channels at a boundary, H head size, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional

from sharding.codecs.coefficients.filling import WEIGHTS, filling
from sharding.codecs.shared_memory import on_device
from sharding.config import ModelConfig
from sharding.generation.few_rows import MOST_ROWS, FewRows
from sharding.generation.layers import Span
from sharding.generation.paged_cache import AttentionPlan, PagedCache
from sharding.generation.weights import DecoderWeights, LayerWeights
from sharding.model.kv_cache import capacity_for, growing_attention
from sharding.model.rotary import Scaling, rotary_tables
from sharding.parallel.group import TensorParallelGroup
from sharding.plan.partition import StageSpec
from sharding.plan.tensor_split import kv_heads_of


class OwnLayers:
    """Implements `CachedLayers` for one rank of tensor parallelism. `StageDecoder` explains the arguments."""

    def __init__(
        self,
        model: ModelConfig,
        stage: StageSpec,
        dtype: torch.dtype,
        group: TensorParallelGroup,
        device: str,
        kept: Mapping[int, int],
    ) -> None:
        self._model = model
        self._stage = stage
        self._group = group
        self._device = device
        self._kept = kept
        heads = group.share(model.num_heads)
        kv_heads = kv_heads_of(heads, model)
        self._heads = len(heads)
        self._kv_heads = len(kv_heads)
        read = [head * model.num_kv_heads // model.num_heads - kv_heads.start for head in heads]
        is_even = len({read.count(head) for head in read}) == 1
        self._repeated = None if is_even else torch.tensor(read + [one + len(kv_heads) for one in read]).to(device)
        """The KV-head index of each query head if the GQA groups are uneven, and None if they are even."""
        self._signs_H = torch.tensor([-1.0, 1.0]).repeat_interleave(model.head_size // 2).to(device)
        self._eps = torch.tensor([model.norm_eps]).to(device)
        self.cache = PagedCache(len(stage.layers), len(kv_heads if is_even else heads), model.head_size, dtype, device)
        ends = {index + 1 for index, layer in enumerate(stage.layers) if layer in kept}
        self._runs = [range(*pair) for pair in pairwise(sorted({0, *ends, len(stage.layers)}))]
        """The stage's layers, divided where `transform` has narrowed the rows."""
        self._most_rows = MOST_ROWS if device == "cpu" and dtype is torch.float32 and group.size == 1 else 0
        self._few_rows: WeakKeyDictionary[DecoderWeights, dict[int, FewRows]] = WeakKeyDictionary()

    def forward(self, weights: DecoderWeights, spans: Sequence[Span], ids_R: Tensor, x_RW: Tensor | None) -> Tensor:
        """See `CachedLayers`."""
        plan = self.cache.plan(spans)
        angles = self._angles(spans)
        x_RW = self._embed(weights, ids_R) if x_RW is None else x_RW
        for run in self._runs:
            x_RD = self._layers(filled(x_RW, spans, self._model.hidden_size), weights, run, plan, angles)
            kept = self._kept.get(self._stage.layers[run[-1]])
            x_RW = x_RD if kept is None else x_RD[:, :kept]
        return x_RW

    def logits(self, weights: DecoderWeights, x_RD: Tensor) -> Tensor:
        """See `CachedLayers`."""
        assert weights.norm is not None
        return all_logits(weights.logits(self._norm(x_RD, weights.norm)), self._model.vocab_size, self._group)

    def copy(self, source: int, slot: int, tokens: int) -> None:
        """See `CachedLayers`."""
        self.cache.copy(source, slot, tokens)

    def free(self, slot: int) -> None:
        """See `CachedLayers`."""
        self.cache.free(slot)

    def _angles(self, spans: Sequence[Span]) -> tuple[Tensor, Tensor]:
        """Return cosines and signed sines [R, 1, H]."""
        model = self._model
        positions = [at for span in spans for at in range(span.first, len(span.ids))]
        size = capacity_for(max(positions) + 1)
        positions_R = on_device(np.array(positions), self._device)
        cos, sin = rotary_tables(size, model.head_size, model.rope_theta, positions_R.device, Scaling.of(model))
        return cos.index_select(0, positions_R)[:, None], (sin.index_select(0, positions_R) * self._signs_H)[:, None]

    def _embed(self, weights: DecoderWeights, ids_R: Tensor) -> Tensor:
        if self._group.size == 1:
            return weights.lookup(ids_R)
        held = self._group.share(self._model.vocab_size)
        is_held_R = (ids_R >= held.start) & (ids_R < held.stop)
        x_RD = weights.lookup((ids_R - held.start).where(is_held_R, 0))
        return self._summed(x_RD.where(is_held_R[:, None], 0.0))

    def _layers(
        self, x_RD: Tensor, weights: DecoderWeights, run: range, plan: AttentionPlan, angles: tuple[Tensor, Tensor]
    ) -> Tensor:
        if (rows := x_RD.shape[0]) <= self._most_rows:
            prepared = self._few_rows.setdefault(weights, {})
            if rows not in prepared:
                prepared[rows] = FewRows(self._model, weights, self.cache, rows)
            return prepared[rows].forward(x_RD, run, plan, angles)
        with growing_attention():
            for index in run:
                x_RD = self._layer(x_RD, weights.layers[index], index, plan, angles)
        return x_RD

    def _layer(
        self, x_RD: Tensor, weights: LayerWeights, index: int, plan: AttentionPlan, angles: tuple[Tensor, Tensor]
    ) -> Tensor:
        heads = self._heads
        size = self._model.head_size
        all_heads = weights.qkv(self._norm(x_RD, weights.attention_norm)).view(x_RD.shape[0], -1, size)
        rotary_qk = all_heads.narrow(1, 0, heads + self._kv_heads)  # queries and keys
        if weights.q_norm is not None and weights.k_norm is not None:
            rotary_qk[:, :heads] = self._norm(rotary_qk[:, :heads], weights.q_norm)
            rotary_qk[:, heads:] = self._norm(rotary_qk[:, heads:], weights.k_norm)
        torch.addcmul(rotary_qk * angles[0], rotary_qk.roll(size // 2, -1), angles[1], out=rotary_qk)
        queries, keys_and_values = all_heads.split_with_sizes((heads, 2 * self._kv_heads), 1)
        if self._repeated is not None:
            keys_and_values = keys_and_values.index_select(1, self._repeated)
        x_RD = self._summed(weights.out(self.cache.attend(index, plan, queries, keys_and_values))).add_(x_RD)
        gate, up = weights.gate_up(self._norm(x_RD, weights.ffn_norm)).chunk(2, 1)
        return x_RD.add_(self._summed(weights.down(functional.silu(gate).mul_(up))))

    def _norm(self, x: Tensor, weight: Tensor) -> Tensor:
        """For a few rows, each call of torch costs more than its arithmetic, so this makes as few as it can."""
        length = torch.linalg.vector_norm(x, dim=-1, keepdim=True, dtype=torch.float32)
        y = (x * torch.addcmul(self._eps, length, length, value=1 / x.shape[-1]).rsqrt_()).mul_(weight)
        return y if y.dtype is x.dtype else y.to(x.dtype)

    def _summed(self, x: Tensor) -> Tensor:
        if self._group.size > 1:
            dist.all_reduce(x, group=self._group.processes)
        return x


def all_logits(own_RV: Tensor, vocab_size: int, group: TensorParallelGroup) -> Tensor:
    """Return the fp32 logits of all token ids, from those of this rank's. A collective call."""
    if group.size == 1:
        return own_RV.float()
    held = group.share(vocab_size)
    logits_RV = functional.pad(own_RV.float(), (held.start, vocab_size - held.stop))
    dist.all_reduce(logits_RV, group=group.processes)
    return logits_RV


def filled(x_RW: Tensor, spans: Sequence[Span], hidden_size: int) -> Tensor:
    """Do what `transform` does, except for its rounding, which depends on later tokens. So does an export."""
    if not (channels := hidden_size - x_RW.shape[1]):
        return x_RW
    fillings = []
    for span in spans:
        recent = span.ids[max(0, span.first - len(WEIGHTS)) + 1 :]  # the first is not used, as in training
        fillings.append(filling(on_device(np.array([recent], np.int64), x_RW.device.type), channels)[0, -span.tokens :])
    return torch.cat((x_RW, torch.cat(fillings).to(x_RW.dtype)), 1)
