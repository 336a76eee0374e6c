"""Finds the text of `data.validation` that the training data have, too.

Equal documents are counted. Text that is only a part of another document is found by looking for passages of the
validation. Both searches are bounded, and the result says how much of a large corpus was compared.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from orchestrator.data.stored.opening import CorpusIds
from orchestrator.data.tokens.id_store import Tokens

LOCAL_TOKENS = 2**28
"""The tokens of a source on this machine that are searched for documents."""
FEW_TOKENS = 2**24
"""The tokens that are searched for passages, read of a source at a URL, and taken of the validation."""
PASSAGE_TOKENS = 128
"""A power of two. Shorter passages are also found in unrelated texts, such as the licences of programs."""
_PASSAGES = 1024
_CHUNK_TOKENS = 2**20
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)
_FILTER_BITS = 20

Hashes = npt.NDArray[np.uint64]


@dataclass(frozen=True)
class Overlap:
    """What validation and training have in common."""

    documents: int
    """The documents of the validation that are also trained on."""
    passages: float
    """The share of the validation's passages that are."""
    compared: float
    """The share of the training tokens that were searched for documents."""


def find_overlap(trained: Sequence[CorpusIds], validation: CorpusIds) -> Overlap:
    """Compare plain texts of one tokenizer. Raises DataError."""
    held = np.asarray(validation.ids[:FEW_TOKENS], np.uint32)
    separator = validation.separator
    documents = [held[start:end].tobytes() for start, end in _documents(held, separator).tolist()]
    lengths = np.unique([len(document) // held.itemsize for document in documents])
    unseen = set(documents)
    length = len(held) - 1  # without the end of the last document
    starts = np.linspace(0, length - PASSAGE_TOKENS, min(_PASSAGES, length // PASSAGE_TOKENS), dtype=np.int64)
    passages = np.array([_passage_hashes(held[start : start + PASSAGE_TOKENS])[0] for start in starts], np.uint64)
    # A table of the passages' top bits rules out most hashes before the slower `np.isin`.
    may_match = np.zeros(2**_FILTER_BITS, np.bool_)
    may_match[passages >> np.uint64(64 - _FILTER_BITS)] = True
    is_found = np.zeros(len(passages), np.bool_)
    compared = 0
    for corpus in trained:
        limit = FEW_TOKENS if corpus.is_remote else LOCAL_TOKENS
        compared += min(limit, corpus.record.tokens)
        # Passages are searched for only in every `stride`th chunk, which is about `FEW_TOKENS` in all.
        stride = -(-min(limit, corpus.record.tokens) // FEW_TOKENS)
        for number, chunk in enumerate(_chunks(corpus, limit)):
            spans = _documents(chunk, separator)
            for start, end in spans[np.isin(spans[:, 1] - spans[:, 0], lengths)].tolist():
                unseen.discard(chunk[start:end].tobytes())
            if number % stride == 0:
                hashes = _passage_hashes(chunk)
                is_found |= np.isin(passages, hashes[may_match[hashes >> np.uint64(64 - _FILTER_BITS)]])
    return Overlap(
        documents=sum(document not in unseen for document in documents),
        passages=float(is_found.sum() / max(1, len(passages))),
        compared=compared / max(1, sum(corpus.record.tokens for corpus in trained)),
    )


def _chunks(corpus: CorpusIds, limit: int) -> Iterator[Tokens]:
    """Yield all ids in pieces that end with a document, or evenly spaced pieces with `limit` ids in all."""
    total = corpus.record.tokens
    gap = max(0, total - limit) * _CHUNK_TOKENS // limit
    start = 0
    while start < total:
        chunk = np.asarray(corpus.ids[start : start + _CHUNK_TOKENS], np.uint32)
        ends = np.flatnonzero(chunk == corpus.separator)
        if len(ends) and start + len(chunk) < total:
            chunk = chunk[: ends[-1] + 1]
        yield chunk
        start += len(chunk) + gap


def _documents(ids: Tokens, separator: int | None) -> Tokens:
    """Return the first token and the end of each document that is not empty, shape [documents, 2]."""
    ends = np.append(np.flatnonzero(ids == separator), len(ids))
    spans = np.column_stack([np.append(0, ends[:-1] + 1), ends])
    spans_with_tokens: Tokens = spans[spans[:, 1] > spans[:, 0]]
    return spans_with_tokens


def _passage_hashes(ids: Tokens) -> Hashes:
    """Return a hash of the passage that begins at each place. Each round joins two halves."""
    hashes: Hashes = ids.astype(np.uint64)
    half = 1
    while half < PASSAGE_TOKENS:
        hashes = ((hashes[:-half] ^ (hashes[:-half] >> np.uint64(29))) * _MULTIPLIER + hashes[half:]) * _MULTIPLIER
        half *= 2
    return hashes
