"""A corpus as single rows of token ids, with `~id` where a token does not count, and without padding."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.best_fit import best_fit
from orchestrator.data.stored.opening import CorpusIds
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenised import Tokenised
from sharding.packed_rows import TEXT_START

MAX_TOKENS = 20_000_000
"""The most tokens of a lesson's sources. Every reader keeps a list of their rows."""
TEXT_ROW = 256
"""Plain text is cut into rows of this length. So a text that has grown still has its earlier rows."""


def fits_a_lesson(corpora: Sequence[CorpusIds]) -> bool:
    """Whether these are few enough, and all in this machine's cache."""
    are_cached = all(isinstance(one, Tokenised) and isinstance(one.ids, np.ndarray) for one in corpora)
    return are_cached and sum(one.record.tokens for one in corpora) <= MAX_TOKENS


def rows_of(corpus: CorpusIds) -> list[Tokens]:
    """Return the conversations that have an answer, each up to its last counted token, or the pieces of the texts."""
    ids = np.asarray(corpus.ids[:], np.int32)
    if corpus.index is None:
        ends = np.flatnonzero(ids == corpus.separator) + 1
        return [piece for text in np.split(ids, ends) for piece in _pieces(text, TEXT_ROW)]
    rows = np.split(ids, np.cumsum(corpus.index[:, 0]))
    return [row[: counted[-1] + 2] for row in rows if len(counted := np.flatnonzero(row[1:] >= 0))]


def _pieces(text: Tokens, length: int) -> Iterator[Tokens]:
    return (text[start : start + length + 1] for start in range(0, len(text) - 1, length))


def is_text(row: Tokens) -> bool:
    """Whether a row is plain text, and no conversation."""
    return bool(row.min() >= 0)


def answer_start(row: Tokens) -> int:
    """Return the place of a row's last answer. Plain text is all answer."""
    return int(np.flatnonzero(row < 0).max(initial=-1)) + 1


def answer_of(row: Tokens) -> bytes:
    """Return what is equal for all wordings of one fact."""
    return row[answer_start(row) :].tobytes()


def fitted(rows: Iterable[Tokens], seq_len: int) -> list[Tokens]:
    """Return rows of at most `seq_len` + 1 tokens. Text is divided, and a conversation loses its end."""
    pieces = (piece for row in rows for piece in (_pieces(row, seq_len) if is_text(row) else [row[: seq_len + 1]]))
    return [one for one in pieces if one[1:].max() >= 0]


def packed(rows: Sequence[Tokens], seq_len: int, *, packs: bool, window: int = 16) -> list[list[Tokens]]:
    """Return the rows of each sample. Only `window` neighbours are packed together, so their order roughly stays."""
    if not packs:
        return [[row] for row in rows]
    parts = (rows[start : start + window] for start in range(0, len(rows), window))
    return [[part[at] for at in sample] for part in parts for sample in best_fit(list(map(len, part)), seq_len + 1)]


def sample_of(rows: Sequence[Tokens], seq_len: int) -> Tokens:
    """Return the sample that has these rows, shape [T + 1]. Without any, no token counts."""
    sample = np.full(seq_len + 1, ~0, np.int32)
    start = 0
    for row in rows:
        sample[start : start + len(row)] = row
        if start:
            sample[start] = ~(plain_ids(row[0]) | TEXT_START)
        start += len(row)
    return sample
