"""The model's last layer, which also computes the loss without ever having all logits.

The loss and its gradients are computed together, for a chunk of the tokens at a time. So no matmul is computed twice,
and the backward pass only scales what the forward pass has found.

Legend: B batch, T tokens, N all B x T tokens, n those of a chunk, D hidden size, V this rank's token ids.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn.functional import pad

from sharding.config import ModelConfig
from sharding.model.custom_loss import MicrobatchLoss, token_chunks
from sharding.model.divergence import mean_divergence
from sharding.model.kernels import EAGER
from sharding.model.loss import mean_cross_entropy
from sharding.packed_rows import is_symmetric
from sharding.parallel.cross_entropy import parallel_softmax
from sharding.parallel.group import TensorParallelGroup, sum_over_ranks
from sharding.parallel.layers import ColumnParallelLinear
from sharding.plan import loss_chunks

Objective = Callable[[Tensor], Tensor] | MicrobatchLoss
"""What replaces the cross-entropy: a function of the sum of each sequence's log-probabilities, or a custom loss."""


class Head(ColumnParallelLinear):
    """Computes the logits of this rank's token ids, or the loss of all ranks.

    With labels, `forward` computes one of four losses:

    - The cross-entropy, usually (`_mean_loss`).
    - In preference tuning, a function of each sequence's *score*, the sum of its log-probabilities (`_of_scores`).
    - The user's `train.loss` (`_custom_mean`). It asks either for logits, or only for the labels' log-probabilities.
    - For a *distilled* microbatch, which has each row twice, the KL divergence of the model with LoRA's adapters from
      the model without them (`divergence.py`).

    Unless the logits are few, the first three go through `_in_chunks → _MeanLoss → add_losses`. With
    `model.trained_tokens`, the weight is frozen, and `token_rows` has trained changes for the rows of a few tokens.
    """

    may_quantize = False
    z_loss = 0.0
    """`train.z_loss`. It adds to the gradients of the loss, and not to its value."""
    kernels = EAGER

    def __init__(self, model: ModelConfig, group: TensorParallelGroup) -> None:
        self._ids = group.share(model.vocab_size)
        self._vocab_size = model.vocab_size
        self._group = group
        super().__init__(model.hidden_size, model.vocab_size, self._ids)
        self.train_rows(model.trained_tokens)

    def forward(
        self,
        x: Tensor,
        labels_BT: Tensor | None = None,
        objective: Objective | None = None,
        *,
        is_distilled: bool = False,
    ) -> Tensor:
        """Return logits [B, T, V]; with labels, what `mean_cross_entropy` would make of them.

        The loss is computed in this method because ZeRO 3 gathers the weight for it. It allows one backward pass.
        With an `objective`, it returns that loss instead.
        With `is_distilled`, it is the mean KL divergence of the odd rows from the even ones.
        """
        if labels_BT is None:
            return self._with_rows(super().forward(x), x)
        if is_distilled:
            size = loss_chunks.chunk_tokens(labels_BT.numel(), self._vocab_size, self.in_features)
            counts_BT = labels_BT[1::2] >= 0
            both = is_symmetric(int(labels_BT[0, 0]))
            return mean_divergence(self.forward, x[0::2], x[1::2], counts_BT, self._group, size, is_symmetric=both)
        if isinstance(objective, MicrobatchLoss):
            return self._custom_mean(x, labels_BT, objective)
        return self._mean_loss(x, labels_BT) if objective is None else self._of_scores(x, labels_BT, objective)

    def all_logits(self, logits: Tensor) -> Tensor:
        """Return the logits of all token ids, from those of this rank's. A collective call."""
        if self._group.size == 1:
            return logits
        return sum_over_ranks(pad(logits, (self._ids.start, self._vocab_size - self._ids.stop)), self._group)

    def _with_rows(self, logits: Tensor, x: Tensor) -> Tensor:
        """Add what the separately trained token rows contribute to the logits, if there are any."""
        return logits if self.trained_rows is None else self.trained_rows.add_logits(logits, x, self.token_rows)

    def _of_scores(self, x_BTD: Tensor, labels_BT: Tensor, objective: Callable[[Tensor], Tensor]) -> Tensor:
        """Return the `objective` of the sequences' scores, each of which is a sum of log-probabilities.

        A sequence's weight in the gradient is known only when all scores are.
        A frozen head keeps a gradient for each sequence until then. A trained one would need as many copies of its
        weight, so it computes the logits a second time.
        """
        tokens = labels_BT.shape[1]
        is_twice = torch.is_grad_enabled() and self.weight.requires_grad
        with torch.no_grad() if is_twice else nullcontext():
            rows = zip(x_BTD[:, None], labels_BT[:, None], strict=True)
            scores_B = torch.stack([self._mean_loss(*row) for row in rows]) * -tokens
        if not is_twice:
            return objective(scores_B)
        loss = objective(scores_B.requires_grad_())
        weights_N = torch.autograd.grad(loss, scores_B)[0].repeat_interleave(tokens) * -labels_BT.numel()
        # The result has the value of `loss`, and the gradient of the cross-entropy with these weights for the tokens.
        weighted = self._in_chunks(x_BTD, labels_BT, weights_N)
        return loss.detach() + (weighted - weighted.detach())

    def _mean_loss(self, x: Tensor, labels_BT: Tensor) -> Tensor:
        if self._has_few_logits(labels_BT):
            return mean_cross_entropy(self.forward(x), labels_BT, self.z_loss)
        return self._in_chunks(x, labels_BT)

    def _has_few_logits(self, labels: Tensor) -> bool:
        """Whether the logits are few enough to compute at once, which takes fewer operations than chunks."""
        return self._group.size == 1 and labels.numel() * self._vocab_size <= loss_chunks.FEW_LOGITS

    def _custom_mean(self, x_BTD: Tensor, labels_BT: Tensor, loss: MicrobatchLoss) -> Tensor:
        """Return the sum of a custom loss, divided by B x T. Only the c tokens that count get logits."""
        labels_c = loss.labels_c
        if not len(labels_c):  # the weights still need their gradient of zeros
            return self._mean_loss(x_BTD, labels_BT)
        x_cD = loss.counted(x_BTD)
        if self._has_few_logits(labels_BT):
            return loss.of_logits(loss.whole, self.forward(x_cD)) / loss.positions
        share = len(labels_c) / loss.positions
        if loss.needs_logits or not loss.needs_rows:
            return self._in_chunks(x_cD, labels_c, custom=loss) * share
        # A token's weight in the gradient is known only when its whole row is, so the logits are computed twice.
        size = loss_chunks.chunk_tokens(len(labels_c), self._vocab_size, self.in_features)
        with torch.no_grad():
            chunks = zip(*(torch.split(tensor, size) for tensor in (x_cD, *self._places(labels_c))), strict=True)
            logprobs_c = torch.cat([self._chosen(*chunk) for chunk in chunks])[:, 0]
        if not torch.is_grad_enabled():
            return loss.of_logprobs(loss.whole, logprobs_c) / loss.positions
        total, g_c = _value_and_gradient(partial(loss.of_logprobs, loss.whole), logprobs_c)
        weighted = self._in_chunks(x_cD, labels_c, -g_c) * share
        return total / loss.positions + (weighted - weighted.detach())

    def _in_chunks(
        self, x: Tensor, labels: Tensor, weights_N: Tensor | None = None, custom: MicrobatchLoss | None = None
    ) -> Tensor:
        """Return the mean loss, computed together with its gradients a chunk at a time; see `add_losses`."""
        trained = self.weight if self.trained_rows is None else self.token_rows
        inputs = (x, trained) if torch.is_grad_enabled() else (x.detach(), trained.detach())
        loss: Tensor = _MeanLoss.apply(*inputs, labels, self, weights_N, custom)
        return loss

    def _places(self, labels_N: Tensor) -> tuple[Tensor, Tensor]:
        """Return each label's place among this rank's token ids, and whether it counts and is one of those."""
        index_N1 = labels_N[:, None] - self._ids.start
        is_held_N1 = (index_N1 >= 0) & (index_N1 < len(self._ids)) if self._group.size > 1 else index_N1 >= 0
        return index_N1.where(is_held_N1, 0), is_held_N1

    def add_losses(
        self,
        x_ND: Tensor,
        labels_N: Tensor,
        g_ND: Tensor | None,
        g_VD: Tensor | None,
        weights_N: Tensor | None = None,
        custom: MicrobatchLoss | None = None,
    ) -> Tensor:
        """Return the sum of the tokens' losses. Write its gradients to `g_ND` (input) and `g_VD` (weight), if given.

        With trained rows, `g_VD` is their gradient. `weights_N` multiply the gradients of the tokens.
        With a `custom` loss, the tokens are those that it counts.
        """
        size = loss_chunks.chunk_tokens(len(x_ND), self._vocab_size, self.in_features)
        counts_N1 = labels_N[:, None] >= 0
        index_N1, is_held_N1 = self._places(labels_N)
        x_ND = x_ND if g_VD is None else x_ND * counts_N1.to(x_ND.dtype)
        chosen_N1 = torch.empty_like(index_N1, dtype=torch.float32)
        needs_gradient = g_ND is not None or g_VD is not None
        custom_totals = []
        chunks = token_chunks(len(x_ND), size) if custom is None else custom.chunks(size)
        for chunk in chunks:
            tokens = chunk.tokens
            # First the chunk's loss and `p_nV`, the gradient of its logits. Then the gradients of input and weight.
            p_nV: Tensor | None = None
            if custom is not None and custom.needs_logits:
                total, p_nV = self._of_logits(partial(custom.of_logits, chunk), x_ND[tokens], needs_gradient)
                custom_totals.append(total)
            elif needs_gradient:
                chosen_N1[tokens], p_nV = self._with_gradient(x_ND[tokens], index_N1[tokens], is_held_N1[tokens])
            else:
                chosen_N1[tokens] = self._chosen(x_ND[tokens], index_N1[tokens], is_held_N1[tokens])
            if custom is not None and not custom.needs_logits:
                custom_totals.append(_of_logprobs(partial(custom.of_logprobs, chunk), chosen_N1[tokens, 0], p_nV))
            if p_nV is None:
                continue
            if weights_N is not None:
                p_nV.mul_(weights_N[tokens, None])
            if g_ND is not None:
                g_ND[tokens] = self.input_gradient(p_nV)
            if self.trained_rows is not None:
                p_nV = self.trained_rows.of_tokens(p_nV, len(self.token_rows))
                if g_ND is not None:
                    g_ND[tokens] += p_nV @ self.token_rows
            if g_VD is not None:
                g_VD.addmm_(p_nV.T, x_ND[tokens], beta=int(tokens.start > 0))  # the first chunk overwrites
            del p_nV  # before the next logits exist
        if g_ND is not None:
            g_ND.mul_(counts_N1.to(g_ND.dtype))
        return torch.stack(custom_totals).sum() if custom_totals else -chosen_N1.where(counts_N1, 0.0).sum()

    def _of_logits(
        self, loss: Callable[[Tensor], Tensor], x_nD: Tensor, needs_gradient: bool
    ) -> tuple[Tensor, Tensor | None]:
        """Return the sum of a custom loss, and the gradient of this rank's logits. The loss sees those of all ranks."""
        logits = self.all_logits(self._logits(x_nD).float())
        if not needs_gradient:
            return loss(logits), None
        total, gradient = _value_and_gradient(loss, logits)
        return total, gradient[:, self._ids.start : self._ids.stop].to(x_nD.dtype)

    def _logits(self, x_nD: Tensor) -> Tensor:
        return self._with_rows(self.product(x_nD), x_nD)

    def _chosen(self, x_nD: Tensor, index_n1: Tensor, is_held_n1: Tensor) -> Tensor:
        """Return the logarithm of each label's probability, fp32."""
        if self._group.size > 1:
            return parallel_softmax(self._logits(x_nD).float(), index_n1, is_held_n1, self._group)[0]
        return self._logits(x_nD).log_softmax(1, dtype=torch.float32).gather(1, index_n1)

    def _with_gradient(self, x_nD: Tensor, index_n1: Tensor, is_held_n1: Tensor) -> tuple[Tensor, Tensor]:
        """Return what `_chosen` does, and the gradient of this rank's logits in x's type, including the z-loss."""
        ones_n1 = is_held_n1.float()
        if self._group.size == 1:
            return self.kernels.loss(self._logits(x_nD), index_n1, ones_n1, self.z_loss)
        chosen_n1, p_nV = parallel_softmax(self._logits(x_nD).float(), index_n1, is_held_n1, self._group, self.z_loss)
        return chosen_n1, p_nV.scatter_add_(1, index_n1, -ones_n1).to(x_nD.dtype)


def _of_logprobs(loss: Callable[[Tensor], Tensor], logprobs_n: Tensor, p_nV: Tensor | None) -> Tensor:
    """Return the sum of a custom loss, and turn `p_nV`, the cross-entropy's gradient, into its own."""
    if p_nV is None:
        return loss(logprobs_n)
    total, g_n = _value_and_gradient(loss, logprobs_n)
    p_nV.mul_(-g_n[:, None])
    return total


def _value_and_gradient(loss: Callable[[Tensor], Tensor], x: Tensor) -> tuple[Tensor, Tensor]:
    with torch.enable_grad():
        x = x.detach().requires_grad_()
        total = loss(x.clone())  # a copy, which the loss may write to
        if not total.requires_grad:  # as when it returns zeros for a chunk that it ignores
            return total, torch.zeros_like(x)
        return total.detach(), torch.autograd.grad(total, x)[0]


class _MeanLoss(torch.autograd.Function):
    """Computes the loss and its gradients in the forward pass. The backward pass only scales them."""

    @staticmethod
    def forward(
        ctx: Any,
        x_BTD: Tensor,
        weight: Tensor,
        labels_BT: Tensor,
        head: Head,
        weights_N: Tensor | None,
        custom: MicrobatchLoss | None,
    ) -> Tensor:
        x_ND = x_BTD.flatten(0, -2)
        needed = zip((x_ND, weight), ctx.needs_input_grad, strict=False)
        ctx.gradients = [tensor.new_empty(tensor.shape) if is_needed else None for tensor, is_needed in needed]
        ctx.shape = x_BTD.shape
        ctx.tokens = len(x_ND)
        ctx.take = head.take if head.trained_rows is None else None
        g_ND, g_VD = ctx.gradients
        return head.add_losses(x_ND, labels_BT.flatten(), g_ND, g_VD, weights_N, custom) / len(x_ND)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        if ctx.gradients is None:
            raise RuntimeError("the loss in chunks allows one backward pass")
        g_ND, g_VD = (
            None if gradient is None else gradient.mul_(gradients[0] / ctx.tokens) for gradient in ctx.gradients
        )
        ctx.gradients = None
        if g_VD is not None and ctx.take is not None:  # so that it is freed before the layers' backward pass
            ctx.take(g_VD)
            g_VD = None
        return None if g_ND is None else g_ND.view(ctx.shape), g_VD, None, None, None, None
