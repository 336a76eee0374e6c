"""Computes the loss under context parallelism, where each rank has only some tokens of every row.

All ranks get the loss of the whole rows. Each computes the gradient of its own tokens, and these gradients are added
like those of data parallel ranks.

Legend: B batch, T all tokens of a row, t those of a rank, D hidden size.
"""

from __future__ import annotations

from torch import Tensor

from sharding.model.custom_loss import MicrobatchLoss
from sharding.model.head import Head, Objective
from sharding.parallel.context import TokenShare
from sharding.parallel.group import sum_over_ranks


def divided_loss(
    head: Head, x_BtD: Tensor, labels_BT: Tensor, objective: Objective | None, share: TokenShare, *, is_distilled: bool
) -> Tensor:
    """Return the loss that `head` would compute from the whole rows. A collective call.

    A custom loss has this rank's labels and columns, unless it needs rows.
    """
    group = share.group
    if isinstance(objective, MicrobatchLoss) and objective.needs_rows:
        # Each rank computes the whole loss, so it is divided by their number, or the head's gradient would count
        # several times. The hook undoes that for the input, of which each rank keeps only its own tokens' gradient.
        x_BTD = share.gather(x_BtD)
        if x_BTD.requires_grad:
            x_BTD.register_hook(lambda g_BTD: g_BTD * group.size)  # type: ignore[no-untyped-call]
        return sum_over_ranks(head(x_BTD, labels_BT, objective) / group.size, group)
    labels_Bt = share.cut(labels_BT).clone()
    if is_distilled:  # the first label says which divergence it is, and its row has no loss
        labels_Bt[0, 0] = labels_BT[0, 0]
    if objective is None or isinstance(objective, MicrobatchLoss):
        mean = head(x_BtD, labels_Bt, objective, is_distilled=is_distilled)
        return sum_over_ranks(mean * share.fraction, group)
    loss: Tensor = head(x_BtD, labels_Bt, lambda scores_B: objective(sum_over_ranks(scores_B, group)))
    return loss
