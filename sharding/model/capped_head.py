"""A head whose logits have a soft cap or a bias, for which `Head` has no gradient of its own.

Legend: B batch, T tokens, N all B x T tokens, n those of a chunk, D hidden size.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from sharding.config import ModelConfig
from sharding.model.head import Head, Objective
from sharding.model.loss import z_term
from sharding.parallel.group import ALONE
from sharding.plan import loss_chunks


class CappedHead(Head):
    """A head whose logits have a soft cap or a bias.

    Like `Head`, it never has all logits: the backward pass computes those of each chunk again. A `cap` of 0 is none.
    """

    def __init__(self, model: ModelConfig, cap: float, *, bias: bool) -> None:
        super().__init__(model, ALONE)
        self._cap = cap
        if bias:
            self.bias = nn.Parameter(torch.empty(model.vocab_size))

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
        size = loss_chunks.chunk_tokens(labels_BT.numel(), self.out_features, self.in_features)
        chunks = zip(torch.split(x.flatten(0, -2), size), torch.split(labels_BT.flatten(), size), strict=True)
        losses = [checkpoint(self._losses, *one, use_reentrant=False, preserve_rng_state=False) for one in chunks]
        if self.custom_loss is not None:
            return torch.stack(losses).sum() / labels_BT.numel()
        losses_BT = torch.cat(losses).view(labels_BT.shape)
        return losses_BT.mean() if objective is None else objective(-losses_BT.sum(1))

    def _losses(self, x_nD: Tensor, labels_n: Tensor) -> Tensor:
        """Return the loss of each token; of a custom loss, their sum."""
        logits = self.forward(x_nD).float()
        if self.custom_loss is not None:
            return self.custom_loss.total(logits, labels_n)
        losses_n = nn.functional.cross_entropy(logits, labels_n.clamp_min(-1), ignore_index=-1, reduction="none")
        return losses_n + z_term(logits, labels_n, self.z_loss) if self.z_loss else losses_n
