"""Divides conversations into training and validation samples. One conversation is one sample, unless they are packed.

The held-out ones depend on their number and the share, but not on the run's seed, as with windows.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.best_fit import best_fit
from orchestrator.data.errors import DataError
from orchestrator.data.samples.permutation import Permutation
from orchestrator.data.samples.windows import check_split
from orchestrator.data.tokens.id_store import Tokens, TokenSequence
from sharding.packed_rows import TEXT_START

Numbers = npt.NDArray[np.int64]


@dataclass(frozen=True)
class ConversationCounts:
    """What became of the conversations of a corpus."""

    cut: int
    """Longer than a sample; their beginning is used."""
    beyond: int
    """Left out, because their first answer begins after the end of a sample."""
    unanswered: int
    """Left out, because they have no answer."""
    longest: int
    """Tokens of the longest one."""


@dataclass(frozen=True)
class ConversationSamples:
    """Positions of the conversations that have a counted token among their first `seq_len` + 1."""

    seq_len: int
    padding: int
    """The id that fills a sample on the right."""
    trained: Numbers
    """First token and length of each conversation to train on, shape [train, 2]."""
    held: Numbers
    """The same of the held-out ones, shape [validation, 2]."""
    counts: ConversationCounts

    @property
    def train(self) -> int:
        """Number of training samples."""
        return len(self.trained)

    @property
    def validation(self) -> int:
        """Number of held-out samples."""
        return len(self.held)

    def train_sample(self, ids: TokenSequence, number: int) -> Tokens:
        """Return a training sample, shape [T + 1]."""
        return self._sample(ids, *self.trained[number])

    def validation_sample(self, ids: TokenSequence, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1]."""
        return self._sample(ids, *self.held[number])

    def _sample(self, ids: TokenSequence, start: int, length: int) -> Tokens:
        row = np.full(self.seq_len + 1, ~self.padding, np.int32)
        row[:length] = ids[start : start + min(length, len(row))]
        return row


def plan_conversations(index: Tokens, seq_len: int, holdout: float, padding: int, source: str) -> ConversationSamples:
    """Split the conversations of `source`, whose `index` is that of `Tokenised`.

    At least one is held out unless the share is 0. Raises DataError when none is left to train on.
    """
    check_split(seq_len, holdout)
    lengths, first_counted = index.astype(np.int64).T
    answered = first_counted < lengths
    kept = answered & (first_counted <= seq_len)
    counts = ConversationCounts(
        cut=int((kept & (lengths > seq_len + 1)).sum()),
        beyond=int((answered & ~kept).sum()),
        unanswered=int((~answered).sum()),
        longest=int(lengths.max()),
    )
    places = np.stack([np.cumsum(lengths) - lengths, lengths], axis=1)[kept]
    wanted = max(1, int(len(places) * holdout)) if holdout else 0
    if len(places) <= wanted:
        raise _too_few(source, len(places), seq_len, counts)
    is_held = np.zeros(len(places), np.bool_)
    is_held[list(map(Permutation(len(places), "holdout"), range(wanted)))] = True
    return ConversationSamples(seq_len, padding, places[~is_held], places[is_held], counts)


def one_text(tokens: int, seq_len: int, padding: int) -> ConversationSamples:
    """Return a text that is shorter than a window as one padded sample."""
    counts = ConversationCounts(cut=0, beyond=0, unanswered=0, longest=tokens)
    return ConversationSamples(seq_len, padding, np.array([[0, tokens]], np.int64), np.empty((0, 2), np.int64), counts)


def _too_few(source: str, usable: int, seq_len: int, counts: ConversationCounts) -> DataError:
    has = f"data.source '{source}' has {'only one' if usable else 'no'} conversation with an answer"
    if counts.beyond:
        return DataError(
            f"{has} within train.seq_len={seq_len} tokens; raise it (the longest conversation has {counts.longest})."
        )
    return DataError(f"{has} of the assistant; it needs one to train on and one to hold out.")


class PackedSamples:
    """Training samples of several conversations each, so that almost no padding is computed or sent.

    No conversation is divided among rows, and each is in exactly one.
    """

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
