"""Puts several conversations into each training sample, so that almost no padding is computed or sent."""

from __future__ import annotations

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.best_fit import best_fit
from orchestrator.data.samples.conversations import ConversationSamples
from orchestrator.data.tokens.id_store import Tokens, TokenSequence
from sharding.packed_rows import TEXT_START


class PackedSamples:
    """The training samples of conversations. None is divided among rows, and each is in exactly one."""

    def __init__(self, samples: ConversationSamples) -> None:
        self._samples = samples
        self._lengths = np.minimum(samples.trained[:, 1], samples.seq_len + 1)
        self._rows = best_fit(self._lengths.tolist(), samples.seq_len + 1)
        self.train = len(self._rows)

    def row_lengths(self) -> list[int]:
        """Return the tokens of the conversations in each training sample."""
        return [int(self._lengths[row].sum()) for row in self._rows]

    def train_sample(self, ids: TokenSequence, number: int) -> Tokens:
        """Return a training sample, shape [T + 1]."""
        row = np.full(self._samples.seq_len + 1, ~self._samples.padding, np.int32)
        end = 0
        for text in self._rows[number]:
            start = end
            end = end + self._lengths[text]
            row[start:end] = self._samples.train_sample(ids, text)[: end - start]
            if start:
                row[start] = ~(plain_ids(row[start]) | TEXT_START)
        return row
