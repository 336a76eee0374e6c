"""Encodes a stream of documents on all cores, in memory that does not grow with their number."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np

from orchestrator.data.tokens.pieces import Piece, pieces
from orchestrator.data.tokens.tokenizer import Ids, SubwordTokenizer, Tokenizer
from sharding.limits import allowed_cores

BATCH_CHARACTERS = 2**17 * min(max(allowed_cores(), 2), 8)
"""Two batches are in memory, each with 30 to 100 times this size."""
_PIECE_COST = 64
"""What a piece takes beside its text, in characters."""

_Batch = list[tuple[Piece, bytes | None]]
"""The last piece of a document has that document beside it."""


def encoded_texts(documents: Iterable[bytes], tokenizer: Tokenizer) -> Iterator[tuple[bytes, Ids]]:
    """Yield each document with the ids that `tokenizer.encode` gives it, in order. Raises DataError."""
    if not isinstance(tokenizer, SubwordTokenizer):
        yield from ((document, tokenizer.encode(document)) for document in documents)
        return
    parts: list[Ids] = []
    for batch, encoded in _encoded(_batches(documents, tokenizer), tokenizer):
        for (piece, document), ids in zip(batch, encoded, strict=True):
            parts.append(ids[piece.context :])
            if document is not None:
                yield document, parts[0] if len(parts) == 1 else np.concatenate(parts)
                parts = []


def _batches(documents: Iterable[bytes], tokenizer: SubwordTokenizer) -> Iterator[_Batch]:
    batch: _Batch = []
    size = 0
    for document in documents:
        for piece in pieces(document.decode("utf-8", "replace"), tokenizer.ids_of, tokenizer.word_ends):
            if size >= BATCH_CHARACTERS:
                yield batch
                batch = []
                size = 0
            batch.append((piece, None))
            size += len(piece.text) + _PIECE_COST
        batch[-1] = (batch[-1][0], document)
    if batch:
        yield batch


def _encoded(batches: Iterable[_Batch], tokenizer: SubwordTokenizer) -> Iterator[tuple[_Batch, list[Ids]]]:
    """Encode a batch while the one before is written and the next one is read."""
    waiting: list[tuple[_Batch, Future[list[Ids]]]] = []
    with ThreadPoolExecutor(2, "tokenizer") as pool:
        for batch in batches:
            waiting.append((batch, pool.submit(tokenizer.encode_batch, [piece.text for piece, _ in batch])))
            if len(waiting) == 2:
                done, result = waiting.pop(0)
                yield done, result.result()
        for done, result in waiting:
            yield done, result.result()
