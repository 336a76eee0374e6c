"""Computes what the receiver of `transform` puts into the channels that were not sent.

These are fixed vectors for the ids of the last tokens.

The first layers of a language model mostly work out which tokens came last. The receiver knows that from the ids, so
the sent channels are free for the rest.

The vectors have the magnitude of a new embedding, 1, whatever that of the sent channels is. So the model has a reason
to keep those at a similar magnitude.

Legend: B batch, T tokens, F channels that are filled, V rows of a table.
"""

from __future__ import annotations

import math

from torch import Tensor
from torch.nn.functional import pad

from sharding.codecs.coefficients.fixed_random import fixed_signs
from sharding.codecs.coefficients.table_size import LISTED

WEIGHTS = (1.0, 0.7, 0.5)
"""The weights of the vectors for a token itself and for those before it."""


def filling(ids: Tensor, channels: int) -> Tensor:
    """Return fp32 vectors [B, T, F] with F = `channels`. None depends on a later token.

    Args:
        ids: [B, T - 1], of all tokens but the first.
        channels: the number of channels to fill.
    """
    batch = len(ids)
    tokens = ids.shape[1] + 1
    tables = fixed_signs(len(WEIGHTS) * (LISTED + 1), channels, ids.device).chunk(len(WEIGHTS))
    filled = tables[0].new_zeros(batch * tokens, channels)
    for distance, (weight, table_VF) in enumerate(zip(WEIGHTS, tables, strict=True)):
        # The table's row for the token `distance` places back. Row `LISTED` stands for a token whose id is not known.
        rows_BT = pad(ids.long() % LISTED, (1 + distance, 0), value=LISTED)[:, :tokens]
        filled.add_(table_VF.index_select(0, rows_BT.flatten()), alpha=weight / math.hypot(*WEIGHTS))
    return filled.view(batch, tokens, channels)
