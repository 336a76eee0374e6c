"""The microbatches of preference tuning, in which the two conversations of a pair follow each other."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.config import DataConfig
from orchestrator.data.rows.conversation_shapes import no_pair
from orchestrator.data.samples.corpus_tokens import CorpusTokens
from orchestrator.data.samples.leaks import Samples
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.stored.opening import CorpusIds
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenised import Tokenised
from orchestrator.preference_pairs.pair_samples import PairSamples, plan_pairs
from sharding.plan.pairs import NO_PAIR, held_out_pair, trained_pair
from sharding.train_config import TrainConfig


def open_pairs(corpus: CorpusIds, data: DataConfig, train: TrainConfig, begin: FirstSample) -> PairTokens:
    """Return the samples of a corpus that was read as pairs. Raises DataError."""
    if corpus.index is None or not isinstance(corpus, Tokenised) or corpus.record.has_given_ids:
        raise no_pair(f"data.source '{data.source}'")
    planned = plan_pairs(corpus.ids, corpus.index, train.seq_len, data.holdout, corpus.separator or 0, data.source)
    if not 0 < train.pairs <= planned.train // 2:  # the launcher has not counted them yet
        train = replace(train, pairs=planned.train // 2, held_out_pairs=planned.validation // 2)
    return PairTokens(corpus, planned, train, begin, data=data)


class PairTokens(CorpusTokens):
    """Implements `PairSource`. `sharding.plan.pairs` numbers the pairs, and says which one each sample belongs to."""

    @cached_property
    def _clean(self) -> Samples:
        return self._planned  # equal pairs have equal prompts, so they are on the same side

    @property
    def _can_be_searched(self) -> bool:
        return False

    def pairs(self, numbers: Sequence[int]) -> Tokens:
        """Return the chosen and the rejected sequence of each of these pairs, shape [B, T + 1]."""
        return np.array([self._side(pair, side) for pair in numbers for side in (0, 1)], np.int32)

    def train_sample(self, number: int) -> Tokens:
        """Return a sample of the infinite sequence of epochs, shape [T + 1]."""
        return self._side(trained_pair(self._train, number // 2), number % 2)

    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1]. After the last one, no token counts."""
        return self._side(held_out_pair(self._train, number // 2), number % 2)

    def row_of(self, pair: int) -> int:
        """Return the number of a trained pair among the rows that were read."""
        assert isinstance(self._planned, PairSamples)
        return int(np.searchsorted(self._row_ends, self._planned.trained[2 * pair, 0], "right")) // 2

    def _side(self, pair: int, side: int) -> Tokens:
        ids = self._corpus.ids
        trained = self._train.pairs
        if pair == NO_PAIR:
            return ~plain_ids(self._planned.train_sample(ids, 0))
        if pair < trained:
            return self._planned.train_sample(ids, 2 * pair + side)
        if (own := self.validated_on) is not None:
            return own._planned.train_sample(own.corpus.ids, 2 * (pair - trained) + side)
        return self._planned.validation_sample(ids, 2 * (pair - trained) + side)
