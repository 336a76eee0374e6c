"""Cross-entropy of logits that are split over the ranks of tensor parallelism.

Legend: B batch, T tokens, V vocabulary.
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
    return (exp_sum_BT.log() - label_logits_BT).where(labels_BT >= 0, 0.0).mean()
