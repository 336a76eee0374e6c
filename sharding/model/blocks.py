"""The modules of a decoder block: RMSNorm, grouped-query attention, SwiGLU.

Tensor parallelism splits attention by heads and the feed-forward by columns. N, K and F are what this rank computes.
With sequence parallelism, T is smaller outside of attention and feed-forward. With context parallelism, it is this
rank's tokens, apart from `_of_whole_rows`.

Legend: B batch, T tokens, D hidden size, N query heads, K key/value heads, H head size, F intermediate size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.nn.functional as functional
from torch import Tensor, nn

from sharding.accelerators import accelerator
from sharding.config import ModelConfig
from sharding.model.documents import document_attention
from sharding.model.interface import NO_CONTEXT, PassContext
from sharding.model.kernels import EAGER, Kernels, causal_attention, rms_norm
from sharding.model.kv_cache import LayerCache, capacity_for
from sharding.model.rotary import Scaling, rotary_tables
from sharding.model.row_keys import RowKeys, attention_with_dropout, joined
from sharding.parallel.context import TokenShare, attend_to_heads
from sharding.parallel.group import ALONE, TensorParallelGroup
from sharding.parallel.layers import ColumnParallelLinear, RowParallelLinear
from sharding.parallel.sequence import enter_layer
from sharding.parallel.slices import SlicedWeight, whole_tensor
from sharding.parallel.weight_gradients import shared_input
from sharding.plan.presets import adapted_matrices
from sharding.plan.tensor_split import kv_heads_of

MAX_FLASH_HEAD = 192
"""Flash attention has a backward pass for heads up to this size on all GPUs."""


class RMSNorm(nn.Module):
    """x / rms(x) * weight, computed in fp32 for every type of x (Zhang & Sennrich, arXiv 1910.07467)."""

    def __init__(self, hidden_size: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(hidden_size))
        self.eps = eps

    def forward(self, x_BTD: Tensor, kernel: Callable[[Tensor, Tensor, float], Tensor] = rms_norm) -> Tensor:
        """Return the normalised x_BTD in the type of x. The `kernel` is called here, where ZeRO 3 has the weight."""
        return kernel(x_BTD, self.weight, self.eps)


class HeadNorm(SlicedWeight, RMSNorm):
    """RMSNorm of each head. All ranks have its weight, and each computes the gradient that comes from its heads."""

    def __init__(self, head_size: int, eps: float) -> None:
        super().__init__(head_size, eps)
        self.weight_slice = whole_tensor((head_size,), partial_gradient=True)


class Attention(nn.Module):
    """Causal attention in which N query heads share K key/value heads (Ainslie et al., arXiv 2305.13245).

    In the simplest pass, each row is one text. `attend_with` and `_of_whole_rows` also handle these situations:

    - In generation, a `cache` has the keys and values of earlier tokens, perhaps with a sliding window.
    - *Packed* rows have several texts (`context.lengths`). All rows are then joined into one, which is split by text.
    - With context parallelism (`context.share`), ranks exchange their tokens for heads before attention, and back.
    - With dropout, no fused kernel is used, because the mask has to follow from `context.keys`.
    - A user's custom block passes only activations, so `BlockRunner` sets `pass_context` or `pass_caches` instead.
    """

    pass_context: PassContext | None = None
    """In a custom block, which passes on nothing but activations: the context of the current pass."""
    pass_caches: Sequence[tuple[slice, LayerCache]] = ()
    """In a custom block that generates: the tokens and the cache of each sequence in the current pass."""

    def __init__(self, model: ModelConfig, group: TensorParallelGroup = ALONE) -> None:
        super().__init__()
        self.built_from = model
        self.most_ranks = model.num_heads
        self.head_size = model.head_size
        self.theta = model.rope_theta
        self._dropout_rate = model.attention_dropout if model.dropout else 0.0
        self._scaling = Scaling.of(model)
        self.split_over(group)
        self.q_norm, self.k_norm = (
            HeadNorm(self.head_size, model.norm_eps) if model.family == "qwen3" else None for _ in range(2)
        )

    def split_over(self, group: TensorParallelGroup) -> None:
        """Make new projections, without values, for this rank's heads."""
        model = self.built_from
        heads = group.share(model.num_heads)
        kv_heads = kv_heads_of(heads, model)
        self._heads = heads
        self.num_heads = len(heads)
        self.num_kv_heads = len(kv_heads)
        self._group = group
        kv_head_of = [head * model.num_kv_heads // model.num_heads - kv_heads.start for head in heads]
        self._kv_head_of = kv_head_of
        """The key/value head of each query head."""
        self.q = self._projection(model, model.num_heads, heads)
        self.k = self._projection(model, model.num_kv_heads, kv_heads)
        self.v = self._projection(model, model.num_kv_heads, kv_heads)
        inputs = range(heads.start * self.head_size, heads.stop * self.head_size)
        self.out = RowParallelLinear(model.num_heads * self.head_size, model.hidden_size, inputs, group)

    def _projection(self, model: ModelConfig, all_heads: int, heads: range) -> ColumnParallelLinear:
        outputs = range(heads.start * self.head_size, heads.stop * self.head_size)
        return ColumnParallelLinear(
            model.hidden_size, all_heads * self.head_size, outputs, bias=model.family == "qwen2"
        )

    def forward(self, x_BTD: Tensor, cache: LayerCache | None = None, context: PassContext = NO_CONTEXT) -> Tensor:
        """Return the attention's output, which the block adds to the residual stream, x_BTD -> [B, T, D].

        The tokens follow those in `cache`, and are added to it. In a packed row, each text sees only itself.
        """
        if self.pass_caches:
            outputs = [self.attend_with(x_BTD[:, tokens], own, NO_CONTEXT) for tokens, own in self.pass_caches]
            return torch.cat(outputs, 1)
        return self.attend_with(x_BTD, cache, self.pass_context or context)

    def attend_with(self, x_BTD: Tensor, cache: LayerCache | None, context: PassContext) -> Tensor:
        """Do what `forward` says, with exactly this cache and context."""
        x_BTD = shared_input(enter_layer(x_BTD, self._group))
        if context.share is not None:
            return self._across_ranks(x_BTD, context.share, context)
        batch, tokens, _ = x_BTD.shape
        first = 0 if cache is None else cache.tokens
        q_BNTH, k_BKTH, v_BKTH = self._projected(x_BTD, first, first + tokens, context)
        if cache is not None:
            k_BKTH, v_BKTH = cache.extend(k_BKTH, v_BKTH)
        # Several tokens after cached ones need an explicit causal mask. A sliding window also hides the oldest keys.
        visible = x_BTD.new_ones(tokens, first + tokens, dtype=torch.bool).tril(first) if first and tokens > 1 else None
        if cache is not None and 0 < cache.window < first + tokens:
            earlier = x_BTD.new_ones(tokens, first + tokens, dtype=torch.bool).tril(first)
            visible = earlier.triu(first - cache.window + 1)
        attend = partial(self._of_whole_rows, context, visible)
        mixed_BNTH = attend_to_heads(attend, q_BNTH, k_BKTH, v_BKTH, range(self.num_heads), self._kv_head_of)
        y_BTD: Tensor = self.out(mixed_BNTH.transpose(1, 2).reshape(batch, tokens, -1))
        return y_BTD

    def _across_ranks(self, x_BTD: Tensor, share: TokenShare, context: PassContext) -> Tensor:
        """Compute attention when other context parallel ranks have the remaining tokens of these rows."""
        tokens = len(share.own)
        spare = x_BTD.shape[1] - tokens  # sequence parallelism pads the rows
        projected = self._projected(x_BTD, share.own.start, share.total + spare, context)
        q_BNTH, k_BKTH, v_BKTH = (x[:, :, :tokens] for x in projected) if spare else projected
        attend = partial(self._of_whole_rows, context, None)
        mixed_BTD = share.attend(attend, q_BNTH, k_BKTH, v_BKTH, self._kv_head_of).flatten(2)
        y_BTD: Tensor = self.out(functional.pad(mixed_BTD, (0, 0, 0, spare)) if spare else mixed_BTD)
        return y_BTD

    def _projected(self, x_BTD: Tensor, first: int, length: int, context: PassContext) -> tuple[Tensor, ...]:
        """Return the queries, keys and values [B, N or K, T, H] of the tokens from `first` on, of rows this long."""
        batch, tokens, _ = x_BTD.shape
        positions = capacity_for(length)  # rounded up, so that few rotary tables are made
        cos_TH, sin_TH = rotary_tables(positions, self.head_size, self.theta, x_BTD.device, self._scaling)
        q = self.q(x_BTD)
        k = self.k(x_BTD)
        v = self.v(x_BTD)
        places: Tensor | slice = slice(first, first + tokens)
        if context.positions is not None:  # the rows have different positions, so they are rotated as one
            places = functional.pad(context.positions, (0, tokens - context.positions.shape[1])).flatten()
            q, k = (x.reshape(1, batch * tokens, -1) for x in (q, k))
        cos_TH = cos_TH[places]
        sin_TH = sin_TH[places]
        q = self._rotated(q, self.q_norm, cos_TH, sin_TH, context.kernels)
        k = self._rotated(k, self.k_norm, cos_TH, sin_TH, context.kernels)
        return tuple(x.reshape(batch, tokens, -1, self.head_size).transpose(1, 2) for x in (q, k, v))

    def _of_whole_rows(
        self, context: PassContext, visible: Tensor | None, q_BNTH: Tensor, k_BKTH: Tensor, v_BKTH: Tensor, heads: range
    ) -> Tensor:
        """Compute attention over whole rows for some of this rank's heads. The keys may begin with cached ones."""
        batch, _, tokens, _ = q_BNTH.shape
        is_continued = k_BKTH.shape[2] > tokens
        texts = [length for row in context.lengths for length in (*row, tokens - sum(row)) if length]  # with padding
        if texts:  # all rows become one, which is then split into its texts
            q_BNTH, k_BKTH, v_BKTH = (
                x.transpose(1, 2).flatten(0, 1)[None].transpose(1, 2) for x in (q_BNTH, k_BKTH, v_BKTH)
            )
        if context.probe is not None:
            context.probe.add(q_BNTH, k_BKTH, texts)
        if k_BKTH.shape[1] != len(heads) and not _fuses_groups(q_BNTH, k_BKTH, v_BKTH, visible):
            k_BKTH, v_BKTH = (_repeated(x, len(heads)) for x in (k_BKTH, v_BKTH))
        if self._dropout_rate and context.keys is not None:
            return self._with_dropout(q_BNTH, k_BKTH, v_BKTH, heads, context.keys, texts)
        if is_continued or visible is not None:
            grouped = k_BKTH.shape[1] != len(heads)
            return functional.scaled_dot_product_attention(q_BNTH, k_BKTH, v_BKTH, visible, enable_gqa=grouped)
        if texts:
            mixed_1TNH = document_attention(q_BNTH, k_BKTH, v_BKTH, texts).transpose(1, 2)
            return mixed_1TNH.reshape(batch, tokens, len(heads), -1).transpose(1, 2)
        return causal_attention(q_BNTH, k_BKTH, v_BKTH)

    def _with_dropout(
        self, q_BNTH: Tensor, k_BKTH: Tensor, v_BKTH: Tensor, heads: range, keys: RowKeys, texts: list[int]
    ) -> Tensor:
        """Attend with dropout of the probabilities. With `texts`, the arguments have all rows as one."""
        device = q_BNTH.device
        rows = len(keys.rows)
        visible_B1TT = None
        if texts:
            q_BNTH, k_BKTH, v_BKTH = (
                torch.unflatten(x[0], 1, (rows, -1)).transpose(0, 1) for x in (q_BNTH, k_BKTH, v_BKTH)
            )
            text_BT = torch.repeat_interleave(torch.tensor(texts)).view(rows, -1).to(device)
            visible_B1TT = (text_BT[:, None, :, None] == text_BT[:, None, None, :]).tril()
        heads_N = torch.arange(heads.start, heads.stop, device=device) + self._heads.start
        keys_BN = joined(keys.tensor(device)[:, None], heads_N)
        scale = self.head_size**-0.5
        return attention_with_dropout(q_BNTH, k_BKTH, v_BKTH, visible_B1TT, keys_BN, self._dropout_rate, scale)

    def _split(self, x: Tensor) -> Tensor:
        batch, tokens, width = x.shape
        return x.view(batch, tokens, width // self.head_size, self.head_size)

    def _rotated(self, x: Tensor, norm: HeadNorm | None, cos_TH: Tensor, sin_TH: Tensor, kernels: Kernels) -> Tensor:
        """Return rotated queries or keys, [B, T, N, H]."""
        if norm is None:
            return kernels.rotation(self._split(x), cos_TH, sin_TH)
        x_BTNH: Tensor = norm(self._split(x), partial(kernels.normed_rotation, cos_TH=cos_TH, sin_TH=sin_TH))
        return x_BTNH


def _fuses_groups(q_BNTH: Tensor, k_BKTH: Tensor, v_BKTH: Tensor, mask: Tensor | None) -> bool:
    """Whether a fused kernel takes fewer key/value heads than query heads. Without one, T x T scores would be kept."""
    if q_BNTH.is_cpu:
        return True
    fits = q_BNTH.shape[-1] <= MAX_FLASH_HEAD
    return fits and accelerator(q_BNTH.device).fuses_grouped_attention(q_BNTH, k_BKTH, v_BKTH, mask)


def _repeated(x_BKTH: Tensor, heads: int) -> Tensor:
    """Return [B, N, T, H], with each key/value head once for each of its query heads."""
    return x_BKTH.unsqueeze(2).expand(-1, -1, heads // x_BKTH.shape[1], -1, -1).flatten(1, 2)


class FeedForward(nn.Module):
    """SwiGLU: down(silu(gate(x)) * up(x)) (Shazeer, arXiv 2002.05202)."""

    def __init__(self, model: ModelConfig, group: TensorParallelGroup = ALONE) -> None:
        super().__init__()
        self.built_from = model
        self.most_ranks = model.intermediate_size
        self.split_over(group)

    def split_over(self, group: TensorParallelGroup) -> None:
        """Make new matrices, without values, for this rank's columns."""
        model = self.built_from
        columns = group.share(model.intermediate_size)
        self.gate = ColumnParallelLinear(model.hidden_size, model.intermediate_size, columns)
        self.up = ColumnParallelLinear(model.hidden_size, model.intermediate_size, columns)
        self.down = RowParallelLinear(model.intermediate_size, model.hidden_size, columns, group)
        self._group = group

    def forward(self, x_BTD: Tensor, kernels: Kernels = EAGER) -> Tensor:
        """Return the feed-forward's output, which the block adds to the residual stream, x_BTD -> [B, T, D]."""
        x_BTD = shared_input(enter_layer(x_BTD, self._group))
        h_BTF = kernels.swiglu(self.gate(x_BTD), self.up(x_BTD))
        y_BTD: Tensor = self.down(h_BTF)
        return y_BTD


class Block(nn.Module):
    """One pre-norm decoder block; x_BTD -> x_BTD."""

    def __init__(self, model: ModelConfig, group: TensorParallelGroup = ALONE) -> None:
        super().__init__()
        self.attention_norm = RMSNorm(model.hidden_size, model.norm_eps)
        self.attention = Attention(model, group)
        self.ffn_norm = RMSNorm(model.hidden_size, model.norm_eps)
        self.ffn = FeedForward(model, group)
        attention = self.attention
        ffn = self.ffn
        layers = {"q_proj": attention.q, "k_proj": attention.k, "v_proj": attention.v, "o_proj": attention.out}
        layers |= {"gate_proj": ffn.gate, "up_proj": ffn.up, "down_proj": ffn.down}
        for name in adapted_matrices(model):
            layers[name].add_adapter(model.lora_rank, model.lora_alpha)

    def forward(self, x_BTD: Tensor, cache: LayerCache | None = None, context: PassContext = NO_CONTEXT) -> Tensor:
        """Return the residual stream after attention and feed-forward."""
        kernels = context.kernels
        attended: Tensor = self.attention(self.attention_norm(x_BTD, kernels.norm), cache, context)
        x_BTD = x_BTD + attended
        added: Tensor = self.ffn(self.ffn_norm(x_BTD, kernels.norm), kernels)
        return x_BTD + added
