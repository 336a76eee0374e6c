"""The loss of rows whose tokens context parallel ranks divide.

All ranks get the loss of the whole rows. The gradient of each is its tokens' part, and ranks add those as copies do.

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
    """Return what `head` would make of the whole rows. A collective call.

    A custom loss has this rank's labels and columns, unless it needs rows.
    """
    group = share.group
    if isinstance(objective, MicrobatchLoss) and objective.needs_rows:
        # Each rank computes all of it, so it owes only a part of the head's gradient, but all of its own tokens'.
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
