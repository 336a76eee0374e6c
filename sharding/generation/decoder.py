"""Computes a stage for pieces of many sequences at once, each with its own key-value cache.

It is the model of `sharding.model`, without modules and gradients: the tokens of all pieces are rows of one matrix, so
the weights are read once, and only attention goes through the sequences.

Legend: R rows, T those of one piece, S its sequence so far, D hidden size, W channels at a boundary, N query heads,
K key/value heads, H head size, V vocabulary. N and K are those of this rank.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional

from sharding.codecs.coefficients.filling import WEIGHTS, filling
from sharding.codecs.dense import DenseCodec
from sharding.codecs.formats import DenseFormat
from sharding.codecs.shared_memory import on_device
from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.generation.batch import NO_TOKEN, Array, Batch, NewSequence
from sharding.generation.token_choice import choose_tokens
from sharding.generation.weights import DecoderWeights, LayerWeights
from sharding.model.kv_cache import capacity_for, growing_attention
from sharding.model.rotary import Scaling, rotary_tables
from sharding.parallel.group import TensorParallelGroup
from sharding.plan.partition import StageSpec
from sharding.plan.tensor_split import kv_heads_of


@dataclass
class CachedSequence:
    """What a stage keeps of one answer."""

    settings: NewSequence
    layers: tuple[Tensor, ...]
    """[2, K, capacity, H] of each layer: keys, and values."""
    tokens: int = 0
    recent: list[int] = field(default_factory=list)
    """The last ids, which `filling` needs."""


@dataclass(frozen=True)
class RowRange:
    """One piece of a batch."""

    sequence: CachedSequence
    rows: slice
    first: int
    """Position of its first token."""
    visible: Tensor | None
    """[T, S]: what each token attends to; None for a single one."""


class StageDecoder:
    """The caches of one stage. All ranks of tensor parallelism must get the same batches.

    Args:
        model: of the run. Activations travel in its type.
        stage: the stage.
        compute_type: fp32 or bf16.
        group: the ranks.
        device: that computes.
        kept: layer -> channels that go on after it, where `transform` has replaced the others in training.
    """

    def __init__(
        self,
        model: ModelConfig,
        stage: StageSpec,
        compute_type: str,
        group: TensorParallelGroup,
        device: str,
        kept: Mapping[int, int],
    ) -> None:
        self._model, self._stage, self._group, self._device, self._kept = model, stage, group, device, kept
        self._dtype = getattr(torch, DTYPES[compute_type].torch_name)
        self._codec = DenseCodec(DenseFormat(model.dtype), self._dtype)
        heads = group.share(model.num_heads)
        kv_heads = kv_heads_of(heads, model)
        self._heads, self._kv_heads = len(heads), len(kv_heads)
        read = [head * model.num_kv_heads // model.num_heads - kv_heads.start for head in heads]
        is_even = len({read.count(head) for head in read}) == 1
        self._repeated = None if is_even else torch.tensor(read).to(device)
        """The key/value head of each query head, unless all have equally many. Then each has its own copy."""
        self._cached_heads = len(kv_heads if is_even else heads)
        self._signs_H = torch.tensor([-1.0, 1.0]).repeat_interleave(model.head_size // 2).to(device)
        self.sequences: dict[int, CachedSequence] = {}
        """By slot."""

    @torch.inference_mode()
    def run(self, batch: Batch, weights: DecoderWeights | None) -> Array:
        """Return x_RW for the next stage; on the last stage, a token for each piece. Only pieces need weights."""
        for slot in batch.freed:
            del self.sequences[slot]
        for new in batch.opened:
            shape = (len(self._stage.layers), 2, self._cached_heads, new.capacity, self._model.head_size)
            memory = torch.empty(shape, dtype=self._dtype, device=self._device)
            self.sequences[new.slot] = CachedSequence(new, tuple(memory.unbind()))
        if batch.ids is None:
            return np.empty(0, np.int32)
        assert weights is not None
        pieces, ids = self._pieces(batch), batch.ids.tolist()
        angles = self._angles(pieces)
        if batch.inputs is None:
            x_RD = self._embed(weights, on_device(batch.ids, self._device).long())
        else:
            x_RD = self._codec.decode((batch.inputs,), self._device)
        with growing_attention():
            for index, (layer, layer_weights) in enumerate(zip(self._stage.layers, weights.layers, strict=True)):
                x_RD = self._layer(self._filled(x_RD, pieces, ids), layer_weights, index, pieces, angles)
                x_RD = x_RD[:, : self._kept[layer]] if layer in self._kept else x_RD
        for piece in pieces:
            piece.sequence.tokens += piece.rows.stop - piece.rows.start
            piece.sequence.recent = (piece.sequence.recent + ids[piece.rows])[-len(WEIGHTS) :]
        return self._choose(x_RD, weights, pieces) if self._stage.head else self._codec.encode(x_RD)[0]

    def _pieces(self, batch: Batch) -> list[RowRange]:
        pieces, row = [], 0
        for slot, tokens in batch.pieces:
            sequence, visible_TS = self.sequences[slot], None
            if tokens > 1:
                visible_TS = torch.ones(tokens, sequence.tokens + tokens, dtype=torch.bool, device=self._device)
                visible_TS = visible_TS.tril_(sequence.tokens)
            pieces.append(RowRange(sequence, slice(row, row + tokens), sequence.tokens, visible_TS))
            row += tokens
        return pieces

    def _angles(self, pieces: Sequence[RowRange]) -> tuple[Tensor, Tensor]:
        """Return cosines and signed sines [R, 1, H]."""
        model = self._model
        positions = np.concatenate([np.arange(one.rows.stop - one.rows.start) + one.first for one in pieces])
        size, positions_R = capacity_for(int(positions.max()) + 1), on_device(positions, self._device)
        cos, sin = rotary_tables(size, model.head_size, model.rope_theta, positions_R.device, Scaling.of(model))
        return cos.index_select(0, positions_R)[:, None], (sin.index_select(0, positions_R) * self._signs_H)[:, None]

    def _embed(self, weights: DecoderWeights, ids_R: Tensor) -> Tensor:
        assert weights.embedding is not None
        if self._group.size == 1:
            return weights.embedding.index_select(0, ids_R)
        held = self._group.share(self._model.vocab_size)
        is_held_R = (ids_R >= held.start) & (ids_R < held.stop)
        x_RD = weights.embedding.index_select(0, (ids_R - held.start).where(is_held_R, 0))
        return self._summed(x_RD.where(is_held_R[:, None], 0.0))

    def _filled(self, x_RW: Tensor, pieces: Sequence[RowRange], ids: list[int]) -> Tensor:
        """Do what `transform` does, except for its rounding, which depends on later tokens. So does an export."""
        if not (channels := self._model.hidden_size - x_RW.shape[1]):
            return x_RW
        fillings = []
        for piece in pieces:
            own = ids[piece.rows]
            known = np.array([(piece.sequence.recent + own)[1:]], np.int64)  # the first is not used, as in training
            fillings.append(filling(on_device(known, self._device), channels)[0, -len(own) :])
        return torch.cat((x_RW, torch.cat(fillings).to(x_RW.dtype)), 1)

    def _layer(
        self, x_RD: Tensor, weights: LayerWeights, index: int, pieces: Sequence[RowRange], angles: tuple[Tensor, Tensor]
    ) -> Tensor:
        heads, size = self._heads, self._model.head_size
        all_heads = weights.qkv(self._norm(x_RD, weights.attention_norm)).view(len(x_RD), -1, size)
        turned = all_heads[:, : heads + self._kv_heads]  # queries and keys
        if weights.q_norm is not None and weights.k_norm is not None:
            turned[:, :heads] = self._norm(turned[:, :heads], weights.q_norm)
            turned[:, heads:] = self._norm(turned[:, heads:], weights.k_norm)
        turned.copy_((turned * angles[0]).addcmul_(turned.roll(size // 2, -1), angles[1]))
        q_RNH, both_2KRH = all_heads[:, :heads], torch.unflatten(all_heads[:, heads:], 1, (2, -1)).permute(1, 2, 0, 3)
        if self._repeated is not None:
            both_2KRH = both_2KRH.index_select(1, self._repeated)
        mixed = [self._attend(q_RNH, both_2KRH, piece, index) for piece in pieces]
        x_RD = x_RD + self._summed(weights.out(mixed[0] if len(mixed) == 1 else torch.cat(mixed)))
        gate, up = weights.gate_up(self._norm(x_RD, weights.ffn_norm)).chunk(2, 1)
        return x_RD.add_(self._summed(weights.down(functional.silu(gate).mul_(up))))

    def _attend(self, q_RNH: Tensor, both_2KRH: Tensor, piece: RowRange, index: int) -> Tensor:
        """Add a piece's keys and values to its cache; return what its queries find there, [T, N x H]."""
        q_TNH = q_RNH[piece.rows]
        tokens, heads, size = q_TNH.shape
        cache_2KSH = piece.sequence.layers[index].narrow(2, 0, piece.first + tokens)
        cache_2KSH.narrow(2, piece.first, tokens).copy_(both_2KRH.narrow(2, piece.rows.start, tokens))
        if tokens == 1:  # the query heads that share a key/value head take the place of tokens
            grouped = q_TNH.view(1, self._cached_heads, -1, size)
            return functional.scaled_dot_product_attention(grouped, cache_2KSH[:1], cache_2KSH[1:]).reshape(1, -1)
        if cache_2KSH.is_cuda:  # with a mask, its fused kernel needs equally many heads
            cache_2KSH = cache_2KSH.repeat_interleave(heads // self._cached_heads, 1)
        mixed_1NTH = functional.scaled_dot_product_attention(
            q_TNH.transpose(0, 1)[None],
            cache_2KSH[:1],
            cache_2KSH[1:],
            piece.visible,
            enable_gqa=cache_2KSH.shape[1] != heads,
        )
        return mixed_1NTH[0].transpose(0, 1).reshape(tokens, -1)

    def _norm(self, x: Tensor, weight: Tensor) -> Tensor:
        fp32 = x.float()
        scale = fp32.square().mean(-1, keepdim=True).add_(self._model.norm_eps).rsqrt_()
        return (fp32 * scale).mul_(weight).to(x.dtype)

    def _summed(self, x: Tensor) -> Tensor:
        if self._group.size > 1:
            dist.all_reduce(x, group=self._group.processes)
        return x

    def _choose(self, x_RD: Tensor, weights: DecoderWeights, pieces: Sequence[RowRange]) -> Array:
        """Only the last token of a prompt, and each later one, has logits."""
        assert weights.norm is not None
        assert weights.head is not None
        tokens = np.full(len(pieces), NO_TOKEN, np.int32)
        due = [
            number for number, one in enumerate(pieces) if one.sequence.tokens >= one.sequence.settings.prompt_tokens
        ]
        if not due:
            return tokens
        rows = on_device(np.array([pieces[number].rows.stop - 1 for number in due]), self._device)
        logits_RV = weights.head(self._norm(x_RD.index_select(0, rows), weights.norm)).float()
        if self._group.size > 1:
            held, size = self._group.share(self._model.vocab_size), self._model.vocab_size
            logits_RV = self._summed(functional.pad(logits_RV, (held.start, size - held.stop)))
        sequences = [pieces[number].sequence for number in due]
        rules, positions = [one.settings.rule for one in sequences], [one.tokens for one in sequences]
        tokens[due] = choose_tokens(logits_RV, rules, positions)
        return tokens
