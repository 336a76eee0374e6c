"""Divides conversations into training and validation samples. One conversation is one sample, unless they are packed.

A token *counts* if the loss is computed on it, as on the assistant's answers. A sample has T + 1 tokens, where T is
`seq_len`: longer conversations are cut, and shorter ones padded.

Rows of token ids, and texts with columns, are treated as conversations are.

The held-out ones depend on their number and the share, but not on the run's seed, as with windows.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from orchestrator.data.errors import DataError
from orchestrator.data.samples.permutation import Permutation
from orchestrator.data.samples.row_samples import packing, sample_tokens
from orchestrator.data.samples.windows import check_split
from orchestrator.data.tokens.id_store import Tokens, TokenSequence

Numbers = npt.NDArray[np.int64]


@dataclass(frozen=True)
class ConversationCounts:
    """What became of the conversations of a corpus."""

    cut: int
    """Conversations that are longer than a sample. Only their beginning is used."""
    beyond: int
    """Conversations that are left out, because their first answer begins after the end of a sample."""
    unanswered: int
    """Conversations that are left out, because they have no answer."""
    longest: int
    """Tokens of the longest one."""
    idle: int = 0
    """Conversations without a token that counts, which are kept only because of `data.shuffle=false`."""


@dataclass(frozen=True)
class ConversationSamples:
    """Positions of the conversations that have a counted token among their first `seq_len` + 1."""

    seq_len: int
    padding: int
    """The id that fills a sample on the right."""
    trained: Numbers
    """First token and length of each conversation to train on, shape [train, 2]."""
    held: Numbers
    """First token and length of each held-out conversation, shape [validation, 2]."""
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
        return sample_tokens([ids[start : start + min(length, self.seq_len + 1)]], self.seq_len, self.padding)


def plan_conversations(
    index: Tokens,
    seq_len: int,
    holdout: float,
    padding: int,
    source: str,
    *,
    keeps_all: bool = False,
    noun: str = "conversation",
) -> ConversationSamples:
    """Split the conversations of `source`. `index` has the length and the first counted token of each, shape [N, 2].

    With `keeps_all`, those without a counted token are samples, too. `noun` is what errors call them.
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
    if keeps_all and kept.any():
        cut = int((lengths > seq_len + 1).sum())
        counts = replace(counts, cut=cut, beyond=0, unanswered=0, idle=int((~kept).sum()))
        kept = np.ones_like(kept)
    places = np.stack([np.cumsum(lengths) - lengths, lengths], axis=1)[kept]
    wanted = max(1, int(len(places) * holdout)) if holdout else 0
    if len(places) <= wanted:
        raise _too_few(source, len(places), seq_len, counts, noun)
    is_held = np.zeros(len(places), np.bool_)
    is_held[list(map(Permutation(len(places), "holdout"), range(wanted)))] = True
    return ConversationSamples(seq_len, padding, places[~is_held], places[is_held], counts)


def one_text(tokens: int, seq_len: int, padding: int) -> ConversationSamples:
    """Return a text that is shorter than a window as one padded sample."""
    counts = ConversationCounts(cut=0, beyond=0, unanswered=0, longest=tokens)
    return ConversationSamples(seq_len, padding, np.array([[0, tokens]], np.int64), np.empty((0, 2), np.int64), counts)


def _too_few(source: str, usable: int, seq_len: int, counts: ConversationCounts, noun: str) -> DataError:
    what, whose = ("an answer", " of the assistant") if noun == "conversation" else ("a token that counts", "")
    has = f"data.source '{source}' has {'only one' if usable else 'no'} {noun} with {what}"
    if counts.beyond:
        return DataError(
            f"{has} within train.seq_len={seq_len} tokens; raise it (the longest {noun} has {counts.longest})."
        )
    return DataError(f"{has}{whose}; it needs one to train on and one to hold out.")


class PackedSamples:
    """Training samples of several conversations each, so that almost no padding is computed or sent.

    No conversation is divided among rows, and each is in exactly one.
    """

    def __init__(self, samples: ConversationSamples, *, keeps_order: bool = False) -> None:
        self._samples = samples
        self._lengths = np.minimum(samples.trained[:, 1], samples.seq_len + 1)
        self._rows = packing(self._lengths.tolist(), samples.seq_len, keeps_order=keeps_order)
        self.train = len(self._rows)

    def row_lengths(self) -> list[int]:
        """Return the tokens of the conversations in each training sample."""
        return [int(self._lengths[row].sum()) for row in self._rows]

    def train_sample(self, ids: TokenSequence, number: int) -> Tokens:
        """Return a training sample, shape [T + 1]."""
        rows = (ids[start : start + length] for start, length in self.places(number))
        return sample_tokens(rows, self._samples.seq_len, self._samples.padding)

    def places(self, number: int) -> Numbers:
        """Return the first token and the length of each conversation in a training sample, shape [conversations, 2]."""
        texts = self._rows[number]
        return np.stack([self._samples.trained[texts, 0], self._lengths[texts]], axis=1)
