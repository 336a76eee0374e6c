"""The KL divergence of a tuned model from its base, from the inputs of their common head.

The *base* is the same model without its LoRA adapters. `Head` calls this for a distilled microbatch, whose rows have
passed through both.

Legend: B batch, T tokens, N all B x T tokens, n those of a chunk, D hidden size, V this rank's token ids.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from sharding.parallel.cross_entropy import parallel_softmax
from sharding.parallel.group import TensorParallelGroup, sum_over_ranks

_SMALLEST = torch.finfo(torch.float32).tiny
_CHUNK_PARTS = 4
"""A chunk has several tensors of the size of its logits, where the cross-entropy has one."""


def mean_divergence(
    logits_of: Callable[[Tensor], Tensor],
    base_BTD: Tensor,
    tuned_BTD: Tensor,
    counts_BT: Tensor,
    group: TensorParallelGroup,
    chunk_tokens: int,
    *,
    is_symmetric: bool = False,
) -> Tensor:
    """Return KL(base || tuned) in nats, as the mean over all B x T tokens. One that does not count adds 0.

    Only `tuned_BTD` gets a gradient. It is computed with the loss, a chunk at a time, so no logits are kept.

    Args:
        logits_of: the head.
        base_BTD: its input without the adapters.
        tuned_BTD: its input with them.
        counts_BT: which tokens count.
        group: the ranks that share the vocabulary.
        chunk_tokens: as many tokens as the cross-entropy takes at a time.
        is_symmetric: whether KL(tuned || base) is added. Where the base is unsure, a token that it would never choose
            can become the likeliest one with a tenth of the probability, and only that direction charges much for it.
    """
    tuned_ND = tuned_BTD.flatten(0, 1)
    size = max(1, chunk_tokens // _CHUNK_PARTS)
    parts = (base_BTD.detach().flatten(0, 1), tuned_ND.detach(), counts_BT.flatten()[:, None])
    total = tuned_ND.new_zeros((), dtype=torch.float32)
    gradients = []
    for base_nD, tuned_nD, counts_n1 in zip(*(torch.split(part, size) for part in parts), strict=True):
        logits_nV = logits_of(tuned_nD.requires_grad_(torch.is_grad_enabled()))
        with torch.no_grad():
            p_nV = _probabilities(logits_of(base_nD), group)
            q_nV = _probabilities(logits_nV, group)
            total += (torch.xlogy(p_nV, p_nV / q_nV.clamp(min=_SMALLEST)) * counts_n1).sum()
            # With p the base's probabilities and q the tuned ones, the logits' gradient is q - p. q is added below.
            g_nV = p_nV.neg()
            if is_symmetric:
                # The reverse divergence is the sum of t = q log(q / p), and its gradient is t - q * sum(t).
                terms_nV = (q_nV.clamp(min=_SMALLEST).log_() - p_nV.clamp_(min=_SMALLEST).log_()).mul_(q_nV)
                own_n1 = terms_nV.sum(1, keepdim=True)
                total += (own_n1 * counts_n1).sum()
                g_nV += terms_nV.sub_(q_nV * sum_over_ranks(own_n1, group))
        if torch.is_grad_enabled():
            g_nV.add_(q_nV).mul_(counts_n1)
            gradients.append(torch.autograd.grad((logits_nV * g_nV).sum(), tuned_nD)[0])
    total = sum_over_ranks(total, group).clamp(min=0.0)
    if gradients:
        # This term adds zero to the value, and gives `tuned_BTD` the gradients that were computed above.
        surrogate = (tuned_ND.float() * torch.cat(gradients)).sum()
        total = total + (surrogate - surrogate.detach())
    return total / len(tuned_ND)


def _probabilities(logits_nV: Tensor, group: TensorParallelGroup) -> Tensor:
    """Return the softmax in fp32, over a vocabulary that the ranks of `group` may divide."""
    if group.size == 1:
        return logits_nV.softmax(1, dtype=torch.float32)
    first_n1 = logits_nV.new_zeros((len(logits_nV), 1), dtype=torch.int64)
    return parallel_softmax(logits_nV.to(torch.float32, copy=True), first_n1, first_n1.bool(), group)[1]
