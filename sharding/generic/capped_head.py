"""A head whose logits have a soft cap or a bias, for which `Head` has no gradient of its own.

Legend: B batch, T tokens, N all B x T tokens, n those of a chunk, D hidden size.
"""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from sharding.config import ModelConfig
from sharding.model.custom_loss import Chunk, MicrobatchLoss
from sharding.model.head import Head, Objective
from sharding.model.loss import z_term
from sharding.parallel.cross_entropy import parallel_token_losses
from sharding.parallel.group import TensorParallelGroup
from sharding.parallel.slices import ParameterSlice
from sharding.plan import loss_chunks


class CappedHead(Head):
    """A head whose logits have a soft cap or a bias.

    Like `Head`, it never has all logits: the backward pass computes those of each chunk again. A `cap` of 0 is none.
    """

    def __init__(self, model: ModelConfig, group: TensorParallelGroup, cap: float, *, bias: bool) -> None:
        super().__init__(model, group)
        self._cap = cap
        if bias:
            self.bias = nn.Parameter(torch.empty(len(self._ids)))
            self.bias_slice = ParameterSlice((model.vocab_size,), (self._ids.start,), (len(self._ids),))

    def forward(
        self,
        x: Tensor,
        labels_BT: Tensor | None = None,
        objective: Objective | None = None,
        *,
        is_distilled: bool = False,
    ) -> Tensor:
        """See `Head.forward`."""
        if labels_BT is None:
            logits = super().forward(x)
            return self._cap * torch.tanh(logits / self._cap) if self._cap else logits
        if is_distilled:
            return super().forward(x, labels_BT, is_distilled=True)
        if not isinstance(objective, MicrobatchLoss):
            losses_BT = self._losses(x.flatten(0, -2), labels_BT.flatten()).view(labels_BT.shape)
            return losses_BT.mean() if objective is None else objective(-losses_BT.sum(1))
        if not len(objective.labels_c):  # the weights still need their gradient of zeros
            return self.forward(x, labels_BT)
        return self._custom_total(objective.counted(x), objective) / objective.positions

    def _losses(self, x_ND: Tensor, labels_N: Tensor) -> Tensor:
        """Return the cross-entropy of each token."""

        def of_chunk(x_nD: Tensor, labels_n: Tensor) -> Tensor:
            logits = self.forward(x_nD).float()
            if self._group.size > 1:
                return parallel_token_losses(logits, labels_n, self._ids, self._group, self.z_loss)
            losses_n = nn.functional.cross_entropy(logits, labels_n.clamp_min(-1), ignore_index=-1, reduction="none")
            return losses_n + z_term(logits, labels_n, self.z_loss) if self.z_loss else losses_n

        size = loss_chunks.chunk_tokens(len(labels_N), self._vocab_size, self.in_features)
        chunks = zip(torch.split(x_ND, size), torch.split(labels_N, size), strict=True)
        return torch.cat([_recomputed(of_chunk, *chunk) for chunk in chunks])

    def _custom_total(self, x_cD: Tensor, loss: MicrobatchLoss) -> Tensor:
        if not loss.needs_logits:
            return loss.of_logprobs(loss.whole, -self._losses(x_cD, loss.labels_c))

        def of_chunk(x_nD: Tensor, chunk: Chunk) -> Tensor:
            return loss.of_logits(chunk, self.all_logits(self.forward(x_nD)))

        size = loss_chunks.chunk_tokens(len(x_cD), self._vocab_size, self.in_features)
        return torch.stack([_recomputed(of_chunk, x_cD[chunk.tokens], chunk) for chunk in loss.chunks(size)]).sum()


_recomputed = partial(checkpoint, use_reentrant=False, preserve_rng_state=False)
