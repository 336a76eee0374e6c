"""Handles tokens that a pretrained model has never learned.

`untrained_rows` detects tokens whose row in the embedding or the head was never trained. `with_added_rows` appends rows
for tokens that have none.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property

import numpy as np

from sharding.config import ModelConfig
from sharding.pretrained.stored import TensorSource
from sharding.pretrained.value_types import PLAIN, Items

ALIKE = 0.999
"""The cosine from which two rows count as the same. The end of a turn has 0.9999 with unused tokens in SmolLM2-135M,
and still 0.991 in its Instruct version, which writes it well."""
SMALL = 0.02
"""A row counts as zero below this share of the median length."""
ENDS = 512
"""The number of rows at each end of the vocabulary that are compared. Unused bytes and spare rows are there."""


def untrained_rows(table: TensorSource, tokens: Collection[int], special: Collection[int]) -> list[int]:
    """Return the `tokens` whose row of an embedding or a head was never trained. Raises PretrainedError.

    All tokens that a pretraining never meets get the same gradient in the head, so their rows become nearly equal. In
    the embedding they get none, and decay to zero. Only the `special` tokens and the vocabulary's ends are read.
    """
    count = table.shape[0]
    ends = range(min(ENDS, count)), range(max(min(ENDS, count), count - ENDS), count)
    rows = {token: row for end in ends if end for token, row in zip(end, table.floats(end), strict=True)}
    others = sorted(token for token in special if token < count and token not in rows)[:ENDS]
    unread = {*tokens, *others} - rows.keys()
    rows |= {token: table.floats(range(token, token + 1))[0] for token in unread if token < count}
    values = np.array(list(rows.values()), np.float64)
    lengths = np.linalg.norm(values, axis=1)
    units = values / np.maximum(lengths, 1e-30)[:, None]
    least = SMALL * np.median(lengths[: len(ends[0])])
    return sorted(
        token
        for token, unit, length in zip(rows, units, lengths, strict=True)
        if token in tokens and (length <= least or (units @ unit > ALIKE).sum() > 1)
    )


@dataclass(frozen=True)
class ExtendedTable(TensorSource):
    """An embedding or a head with further rows. They are the mean of the stored ones, as transformers centres them.

    So a new token is about as likely as an average one, and the model's other predictions stay nearly the same.
    """

    stored: TensorSource

    @cached_property
    def _mean(self) -> Items:
        total = np.zeros(self.shape[1:], np.float64)
        for rows, _ in self.stored.pieces():
            total += self.stored.floats(rows).cumsum(0, np.float64)[-1]  # one order of sums on every machine
        mean = np.atleast_1d(total / self.stored.shape[0]).astype(np.float32)
        if self.dtype == "BF16":
            return ((mean.view(np.uint32) + 0x8000) >> 16).astype(PLAIN["BF16"])  # the upper 16 bits, rounded
        return mean.astype(PLAIN[self.dtype])

    def items(self, first: int, stop: int) -> Items:
        """Return a range of its values."""
        end = math.prod(self.stored.shape)
        old = self.stored.items(min(first, end), min(stop, end))
        if stop <= end:
            return old
        return np.concatenate([old, self._mean[np.arange(max(first, end), stop) % len(self._mean)]])


def with_added_rows(model: ModelConfig, table: TensorSource) -> TensorSource:
    """Return an embedding or a head with rows for `model.added_tokens`, unless it has them already."""
    is_short = model.added_tokens > 0 and table.shape[:1] == (model.vocab_size - model.added_tokens,)
    if not (is_short and table.dtype in PLAIN):
        return table
    return ExtendedTable(table.dtype, (model.vocab_size, *table.shape[1:]), table)
