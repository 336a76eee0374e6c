"""Cross-entropy of logits that are split over the ranks of tensor parallelism.

Each rank has the logits of a range of token ids. For each token, the ranks agree on the largest logit, and then add up
their sums of exponentials and the label's logit, which only one of them has.

Legend: B batch, T tokens, n some tokens, V vocabulary.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.parallel.group import TensorParallelGroup, sum_over_ranks


def parallel_cross_entropy(logits_BTV: Tensor, labels_BT: Tensor, tokens: range, group: TensorParallelGroup) -> Tensor:
    """Return the mean cross-entropy over all B x T tokens in nats, an fp32 scalar that is the same on all ranks.

    No rank ever has the logits of the whole vocabulary: the ranks exchange three numbers for each token.

    Args:
        logits_BTV: this rank's logits.
        labels_BT: int64 token ids. A negative one adds nothing.
        tokens: the token ids of this rank's logits.
        group: the ranks.
    """
    return parallel_token_losses(logits_BTV, labels_BT, tokens, group).mean()


def parallel_token_losses(
    logits_BTV: Tensor, labels_BT: Tensor, tokens: range, group: TensorParallelGroup, z_loss: float = 0.0
) -> Tensor:
    """Return the terms of `parallel_cross_entropy`, in the labels' shape. `z_loss` adds only to their gradient."""
    logits_BTV = logits_BTV.float()
    largest_BT = logits_BTV.detach().amax(dim=-1)
    dist.all_reduce(largest_BT, dist.ReduceOp.MAX, group=group.processes)
    logits_BTV = logits_BTV - largest_BT.unsqueeze(-1)
    is_held = (labels_BT >= tokens.start) & (labels_BT < tokens.stop)
    index_BT1 = (labels_BT - tokens.start).where(is_held, 0).unsqueeze(-1)
    label_logits_BT = logits_BTV.gather(-1, index_BT1).squeeze(-1).where(is_held, 0.0)
    exp_sum_BT, label_logits_BT = sum_over_ranks(
        torch.stack((logits_BTV.exp().sum(dim=-1), label_logits_BT)), group
    ).unbind()
    losses_BT = exp_sum_BT.log() - label_logits_BT
    if z_loss:
        term_BT = z_loss * (exp_sum_BT.log() + largest_BT).square()
        losses_BT = losses_BT + (term_BT - term_BT.detach())
    return losses_BT.where(labels_BT >= 0, 0.0)


def parallel_softmax(
    logits_nV: Tensor, index_n1: Tensor, is_held_n1: Tensor, group: TensorParallelGroup, z_loss: float = 0.0
) -> tuple[Tensor, Tensor]:
    """Return the logarithm of each label's probability, and this rank's probabilities, which overwrite its logits.

    Args:
        logits_nV: this rank's logits, fp32 and without a gradient.
        index_n1: the place of each label among them; any place where `is_held_n1` is false.
        is_held_n1: whether this rank has the label's logit.
        group: the ranks.
        z_loss: multiplies the probabilities by 1 + 2 z_loss log Z, which adds the gradient of that loss to them.
    """
    largest_n1 = logits_nV.amax(dim=1, keepdim=True)
    dist.all_reduce(largest_n1, dist.ReduceOp.MAX, group=group.processes)
    chosen_n1 = logits_nV.sub_(largest_n1).gather(1, index_n1).where(is_held_n1, 0.0)
    sum_n1, chosen_n1 = sum_over_ranks(torch.stack((logits_nV.exp_().sum(dim=1, keepdim=True), chosen_n1)), group)
    p_nV = logits_nV.div_(sum_n1)
    if z_loss:
        p_nV.mul_(1 + 2 * z_loss * (largest_n1 + sum_n1.log()))
    return chosen_n1 - sum_n1.log(), p_nV
