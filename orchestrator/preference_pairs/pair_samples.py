"""Divides pairs of conversations into those to train on and the held-out ones.

In the corpus, the chosen and the rejected conversation of a row follow each other. The pairs are ordered by hashes of
their tokens, so the first ones are a fair sample, whatever the run's seed and length are.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.errors import DataError
from orchestrator.data.samples.conversations import ConversationCounts, ConversationSamples
from orchestrator.data.samples.windows import check_split
from orchestrator.data.tokens.id_store import Tokens, TokenSequence


@dataclass(frozen=True)
class PairSamples(ConversationSamples):
    """Samples 2i and 2i + 1 are the two conversations of a pair. The `counts` are numbers of pairs."""

    def _sample(self, ids: TokenSequence, start: int, length: int) -> Tokens:
        """Return one conversation of a pair as a sample.

        As in TRL, a score also has what the template writes after the end token, which is usually a line end.
        """
        row = super()._sample(ids, start, length)
        whole = ids[start : start + length]
        end = slice(int(np.flatnonzero(whole >= 0)[-1]), length)
        row[end] = plain_ids(row[end])
        return row


def plan_pairs(
    ids: TokenSequence, index: Tokens, seq_len: int, holdout: float, padding: int, source: str
) -> PairSamples:
    """Split the pairs of `source`, whose `index` is that of `Tokenised`. Raises DataError if too few are usable."""
    check_split(seq_len, holdout)
    lengths, first_counted = index.astype(np.int64).T.reshape(2, -1, 2)
    starts = np.cumsum(lengths).reshape(-1, 2) - lengths
    answered = (first_counted < lengths).all(1)
    prompts: dict[int, bytes] = {}
    wholes: dict[int, bytes] = {}
    for pair in np.flatnonzero(answered & (first_counted <= seq_len).all(1)).tolist():
        ends = starts[pair] + np.minimum(lengths[pair], seq_len + 1)
        chosen, rejected = (ids[start:end] for start, end in zip(starts[pair], ends, strict=True))
        if not np.array_equal(chosen, rejected):
            prompts[pair], wholes[pair] = _hash(chosen[: first_counted[pair, 0]]), _hash(np.append(chosen, rejected))
    counts = ConversationCounts(
        cut=int((lengths[list(prompts)] > seq_len + 1).any(1).sum()),
        beyond=int(answered.sum()) - len(prompts),
        unanswered=int((~answered).sum()),
        longest=int(lengths.max()),
    )
    held = _held_out(prompts if len(set(prompts.values())) > 1 else wholes, holdout)
    if len(held) == len(prompts) or (holdout and not held):
        raise DataError(
            f"data.source '{source}' has too few pairs of two answers that differ within train.seq_len={seq_len} "
            f"tokens (the longest has {counts.longest}); it needs one to train on and another one to hold out."
        )
    places = np.stack([starts, lengths], axis=2)
    trained, held_out = (sorted(some, key=lambda pair: (wholes[pair], pair)) for some in (prompts.keys() - held, held))
    return PairSamples(seq_len, padding, places[trained].reshape(-1, 2), places[held_out].reshape(-1, 2), counts)


def _held_out(groups: dict[int, bytes], share: float) -> set[int]:
    """Return about a share of the pairs. Pairs of one group stay together, and one group at least is left."""
    if not share or not groups:
        return set()
    ordered = sorted(groups.values())
    last = ordered[max(1, int(len(ordered) * share)) - 1]
    return {pair for pair, group in groups.items() if group <= last and group != ordered[-1]}


def _hash(ids: Tokens) -> bytes:
    return hashlib.blake2b(np.asarray(ids, "<i4").tobytes(), digest_size=12).digest()
