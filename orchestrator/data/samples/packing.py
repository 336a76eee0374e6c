"""Puts several conversations into each training sample, so that almost no padding is computed or sent."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.samples.conversations import ConversationSamples
from orchestrator.data.tokens.id_store import Tokens, TokenSequence
from sharding.packed_rows import TEXT_START


def best_fit(lengths: Sequence[int], room: int) -> list[list[int]]:
    """Return the numbers of the texts in each row, by best-fit decreasing (Ding et al., arXiv 2404.10830)."""
    rows: list[list[int]] = []
    by_space: dict[int, list[list[int]]] = defaultdict(list)
    spaces: list[int] = []
    for number in sorted(range(len(lengths)), key=lambda one: -lengths[one]):
        if (place := bisect_left(spaces, lengths[number])) == len(spaces):
            space = room
            row = list[int]()
            rows.append(row)
        else:
            row = by_space[space := spaces[place]].pop()
            if not by_space[space]:
                del spaces[place]
        row.append(number)
        if not by_space[left := space - lengths[number]]:
            insort(spaces, left)
        by_space[left].append(row)
    return rows


class PackedSamples:
    """The training samples of conversations. None is divided among rows, and each is in exactly one."""

    def __init__(self, samples: ConversationSamples) -> None:
        self._samples = samples
        self._lengths = np.minimum(samples.trained[:, 1], samples.seq_len + 1)
        self._rows = best_fit(self._lengths.tolist(), samples.seq_len + 1)
        self.train = len(self._rows)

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
