"""The training loss.

Legend: B batch, T tokens, N all B x T tokens, V vocabulary.
"""

from __future__ import annotations

import torch.nn.functional as functional
from torch import Tensor


def mean_cross_entropy(logits_BTV: Tensor, labels_BT: Tensor, z_loss: float = 0.0) -> Tensor:
    """Return the mean cross-entropy over all B x T tokens in nats, an fp32 scalar.

    Labels are int64 token ids. A negative one, `~id`, does not count: it adds 0 to the mean.
    `z_loss` adds to the gradient, and not to the value; see `z_term`.
    """
    labels = labels_BT.flatten().clamp(min=-1)
    logits_NV = logits_BTV.float().flatten(0, 1)
    total = functional.cross_entropy(logits_NV, labels, ignore_index=-1, reduction="sum")
    if z_loss and logits_NV.requires_grad:
        total = total + z_term(logits_NV, labels, z_loss).sum()
    return total / len(labels)


def z_term(logits_NV: Tensor, labels_N: Tensor, z_loss: float) -> Tensor:
    """Return zeros [N] that have the gradient of each counted token's z-loss, so that a sum keeps its value.

    The z-loss is `z_loss` times log^2 Z, where Z is the sum of the exponentials of the logits (PaLM, arXiv 2204.02311).
    """
    term_N = z_loss * logits_NV.logsumexp(1).square().where(labels_N >= 0, 0.0)
    return term_N - term_N.detach()
