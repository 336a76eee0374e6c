"""The model's last layer, which also computes the loss without ever having all logits.

The loss and its gradients are computed together, for a chunk of the tokens at a time. So no product is computed twice,
and the backward pass only scales what the forward pass has found.

Legend: B batch, T tokens, N all B x T tokens, n those of a chunk, D hidden size, V this rank's token ids.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable

from sharding.config import ModelConfig
from sharding.model.loss import mean_cross_entropy
from sharding.parallel.cross_entropy import parallel_softmax
from sharding.parallel.group import TensorParallelGroup
from sharding.parallel.layers import ColumnParallelLinear
from sharding.plan import loss_chunks


class Head(ColumnParallelLinear):
    """Computes the logits of this rank's token ids, or the loss of all ranks."""

    may_quantize = False

    def __init__(self, model: ModelConfig, group: TensorParallelGroup) -> None:
        self._ids, self._vocab_size, self._group = group.share(model.vocab_size), model.vocab_size, group
        super().__init__(model.hidden_size, model.vocab_size, self._ids)

    def forward(self, x: Tensor, labels_BT: Tensor | None = None) -> Tensor:
        """Return logits [B, T, V]; with labels, what `mean_cross_entropy` would make of them.

        The loss is computed in this method because ZeRO 3 gathers the weight for it. It allows one backward pass.
        """
        if labels_BT is None:
            return super().forward(x)
        if self._group.size == 1 and labels_BT.numel() * self._vocab_size <= loss_chunks.FEW_LOGITS:  # fewer operations
            return mean_cross_entropy(super().forward(x), labels_BT)
        given = (x, self.weight) if torch.is_grad_enabled() else (x.detach(), self.weight.detach())
        loss: Tensor = _MeanLoss.apply(*given, labels_BT, self)  # type: ignore[no-untyped-call]
        return loss

    def add_losses(self, x_ND: Tensor, labels_N: Tensor, g_ND: Tensor | None, g_VD: Tensor | None) -> Tensor:
        """Return the sum of the tokens' losses, and write its gradients for input and weight where there is a place."""
        size = loss_chunks.chunk_tokens(len(x_ND), self._vocab_size, self.in_features)
        counts_N1, index_N1 = labels_N[:, None] >= 0, labels_N[:, None] - self._ids.start
        is_held_N1 = (index_N1 >= 0) & (index_N1 < len(self._ids)) if self._group.size > 1 else counts_N1
        index_N1, ones_N1 = index_N1.where(is_held_N1, 0), is_held_N1.float()
        x_ND = x_ND if g_VD is None else x_ND * counts_N1.to(x_ND.dtype)
        chosen_N1, needs_gradient = torch.empty_like(ones_N1), g_ND is not None or g_VD is not None
        for begin in range(0, len(x_ND), size):
            chunk = slice(begin, begin + size)
            chosen_N1[chunk], p_nV = self._softmax(x_ND[chunk], index_N1[chunk], is_held_N1[chunk], needs_gradient)
            if needs_gradient:
                p_nV = p_nV.scatter_add_(1, index_N1[chunk], -ones_N1[chunk]).to(x_ND.dtype)  # the logits' gradient
            if g_ND is not None:
                g_ND[chunk] = self.input_gradient(p_nV)
            if g_VD is not None:
                g_VD.addmm_(p_nV.T, x_ND[chunk], beta=int(begin > 0))
            del p_nV  # before the next logits exist
        if g_ND is not None:
            g_ND.mul_(counts_N1.to(g_ND.dtype))
        return -chosen_N1.where(counts_N1, 0.0).sum()

    def _softmax(self, x_nD: Tensor, index_n1: Tensor, is_held_n1: Tensor, needs_all: bool) -> tuple[Tensor, Tensor]:
        """Return the logarithm of each label's probability, and all probabilities if they are needed; fp32."""
        if self._group.size > 1:
            return parallel_softmax(self.product(x_nD).float(), index_n1, is_held_n1, self._group)
        log_nV = self.product(x_nD).log_softmax(1, dtype=torch.float32)
        return log_nV.gather(1, index_n1), log_nV.exp_() if needs_all else log_nV


class _MeanLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x_BTD: Tensor, weight: Tensor, labels_BT: Tensor, head: Head) -> Tensor:
        x_ND = x_BTD.flatten(0, -2)
        needed = zip((x_ND, weight), ctx.needs_input_grad, strict=False)
        ctx.gradients = [one.new_empty(one.shape) if is_needed else None for one, is_needed in needed]
        ctx.shape, ctx.tokens, ctx.take = x_BTD.shape, len(x_ND), head.take
        return head.add_losses(x_ND, labels_BT.flatten(), *ctx.gradients) / len(x_ND)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, Tensor | None, None, None]:
        if ctx.gradients is None:
            raise RuntimeError("the loss in chunks allows one backward pass")
        g_ND, g_VD = (None if one is None else one.mul_(gradients[0] / ctx.tokens) for one in ctx.gradients)
        ctx.gradients = None
        if g_VD is not None and ctx.take is not None:  # so that it is freed before the layers' backward pass
            ctx.take(g_VD)
            g_VD = None
        return None if g_ND is None else g_ND.view(ctx.shape), g_VD, None, None
