"""Encodes a corpus and writes its file of ids: texts one after the other, or rows with an index and their columns.

`tokenised.py` calls `write_ids` to build an entry of the cache. Conversations, rows of token ids and texts with columns
are *rows*: each stays a sample of its own, and is stored as int32, with `~id` for a token that the loss leaves out.
Rows of ids without such tokens may instead be *joined* into one running text.

Texts are encoded in batches on all cores, in memory that does not grow with their number.

`write_ids` chains generators, so a document passes all of them before much more is read: `encode_documents` →
`_joined`, if rows are joined → the file → `record_ids`, which counts and hashes, and at the end appends the index, the
columns and the repeats. `id_store.py` draws the file.
"""

from __future__ import annotations

import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import chain, tee
from pathlib import Path
from typing import IO, Any

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.digest import RunningDigest, digest
from orchestrator.data.errors import DataError, needs_text
from orchestrator.data.fingerprint import corpus_fingerprint
from orchestrator.data.notes import Notes
from orchestrator.data.rows.documents import Conversation, Document, TextRow, TokenRow
from orchestrator.data.rows.numbers import extremes
from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.column_store import writing_columns
from orchestrator.data.tokens.pieces import Piece, pieces
from orchestrator.data.tokens.repeats import finding_repeats
from orchestrator.data.tokens.tokenizer import Ids, SubwordTokenizer, Tokenizer
from orchestrator.data.tokens.tokenizer_fit import TokenizerFit
from sharding.extensions import Hook
from sharding.limits import allowed_cores

CONVERSATION_IDS = np.dtype("<i4")
Encoded = Iterable[tuple[Document, bytes]]
"""Documents with their ids."""

BATCH_CHARACTERS = 2**17 * min(max(allowed_cores(), 2), 8)
"""Two batches are in memory, each with 30 to 100 times this size."""
_PIECE_COST = 64
"""What a piece takes beside its text, in characters."""
_Batch = list[tuple[Piece, bytes | None]]
"""The last piece of a document has that document beside it."""
_ENCODE_CONVERSATIONS: Hook[Callable[[Iterable[Conversation], Tokenizer, Notes, Iterable[bytes]], Encoded]] = Hook(
    "orchestrator", "conversation_ids", "conversation_ids"
)


class MaskedRowError(Exception):
    """A row cannot be joined with others, because its labels leave tokens out."""


@dataclass(frozen=True)
class WrittenIds:
    """Counts and hashes of a file of ids."""

    tokens: int
    documents: int
    bytes: int
    content: str
    """Hash of the documents."""
    ids: str
    """Hash of the ids. It differs between library versions that tokenise differently."""
    dtype: str
    conversations: bool
    repeats: int = 0
    """See `CorpusRecord`."""
    copies: int = 0
    has_given_ids: bool = False
    columns: list[str] = field(default_factory=list)
    token_columns: list[str] = field(default_factory=list)

    def fingerprint(self, vocab_size: int) -> str:
        """Return the fingerprint of the corpus that these ids make up."""
        return corpus_fingerprint(self.content, digest(self.ids, str(vocab_size)))


def write_ids(
    corpus: Iterable[Document],
    tokenizer: Tokenizer,
    file: IO[bytes],
    notes: Notes | None = None,
    joins_rows: bool = False,
    columns: Sequence[str] = (),
    scratch: Path | None = None,
) -> WrittenIds:
    """Encode the documents, and write their ids and then all that `record_ids` writes. Raises DataError.

    With `joins_rows`, rows of token ids are written as texts are. That may raise MaskedRowError.
    """
    dtype, encoded = encode_documents(corpus, tokenizer, notes or Notes())
    if joins_rows:
        dtype, encoded = _joined(dtype, iter(encoded), tokenizer.vocab_size)

    def written() -> Encoded:
        for document, ids in encoded:
            file.write(ids)
            yield document, ids

    return record_ids(written(), dtype, file, columns, scratch)


def encode_documents(
    corpus: Iterable[Document], tokenizer: Tokenizer, notes: Notes, known: Iterable[bytes] = ()
) -> tuple[np.dtype[Any], Encoded]:
    """Return the dtype of the ids, and each document with its ids. `known` has ready ids of the first documents.

    The first document decides whether they are texts, conversations or token ids. Raises DataError when the corpus
    has several kinds.
    """
    rest = iter(corpus)
    first = next(rest, None)
    documents = rest if first is None else chain([first], rest)
    match first:
        case Conversation():
            conversation_ids = _ENCODE_CONVERSATIONS.require(f"{first.place}, which is a conversation,")
            return CONVERSATION_IDS, conversation_ids(_all(Conversation, documents), tokenizer, notes, known)
        case TokenRow():
            return CONVERSATION_IDS, _given_ids(_all(TokenRow, documents), tokenizer.vocab_size)
        case TextRow():
            return CONVERSATION_IDS, _text_row_ids(_all(TextRow, documents), tokenizer, notes)
    return id_store.dtype_for(tokenizer.vocab_size), text_ids(_all(bytes, documents), tokenizer, notes, known)


def record_ids(
    encoded: Encoded, dtype: np.dtype[Any], file: IO[bytes], columns: Sequence[str] = (), scratch: Path | None = None
) -> WrittenIds:
    """Count and hash the documents. Write the index of rows, their `columns`, and the documents that have an equal one.

    `scratch` is a folder in which the columns wait for that.
    """
    are_rows = dtype == CONVERSATION_IDS
    content = RunningDigest()
    hashed = RunningDigest()
    index = array.array("i")
    tokens = count = size = 0
    has_given_ids = False
    with finding_repeats() as repeats, writing_columns(columns, scratch) as column_writer:
        for document, ids in encoded:
            has_given_ids = isinstance(document, TokenRow)
            raw = ids if has_given_ids else bytes(document)
            length = len(ids) // dtype.itemsize
            content.add(raw)
            if not has_given_ids:  # those are their own content, and hashing takes most of the time
                hashed.add(ids)
            repeats.add(count, raw, tokens, tokens + length)
            tokens = tokens + length
            count = count + 1
            size = size + len(raw if has_given_ids else text_of(document))
            if are_rows:  # see `Tokenised.index`
                index.extend((length, first_counted(ids)))
            if columns:
                assert not isinstance(document, bytes), "readers refuse a text without the columns"
                column_writer.add(document.columns, document.place)
        file.write(np.asarray(index, "<i4").tobytes())
        if columns:  # other values are other data, whichever part of a fingerprint is compared
            values = column_writer.write(file)
            content.add(values)
            hashed.add(values)
        repeat_counts = repeats.write(file)
    of_ids = content if has_given_ids else hashed
    return WrittenIds(
        *(tokens, count, size, content.hex(), of_ids.hex(), dtype.str, are_rows, *repeat_counts),
        has_given_ids=has_given_ids,
        columns=list(map(str, column_writer.types.columns)),
        token_columns=column_writer.types.of_tokens,
    )


def first_counted(ids: bytes) -> int:
    """Return the place of a conversation's first counted token; its length if it has none."""
    # The appended zero counts, so `argmax` stops at the length if no token does.
    return int((np.frombuffer(ids + bytes(4), CONVERSATION_IDS) >= 0).argmax())


def text_of(document: Document) -> bytes:
    """Return what a document says. Raises DataError if it has only token ids."""
    if isinstance(document, TokenRow):
        raise needs_text(document.place)
    return document.text() if isinstance(document, Conversation) else bytes(document)


def text_ids(
    documents: Iterable[bytes], tokenizer: Tokenizer, notes: Notes, known: Iterable[bytes] = ()
) -> Iterator[tuple[Document, bytes]]:
    """Yield each text with its ids as `id_store.dtype_for` has them: a model's first token, the text, the separator."""
    dtype = id_store.dtype_for(tokenizer.vocab_size)
    fit = TokenizerFit(tokenizer, notes)
    beginning, separator = (
        np.array([] if token is None else [token], dtype).tobytes()
        for token in (tokenizer.beginning, tokenizer.separator)
    )
    texts = iter(documents)
    for stored, document in zip(known, texts, strict=False):
        inner = stored[len(beginning) : len(stored) - len(separator)]
        fit.add(document, np.frombuffer(inner, dtype, len(inner) // dtype.itemsize))
        yield document, stored
    for document, ids in encoded_texts(texts, tokenizer):
        fit.add(document, ids)
        yield document, beginning + ids.astype(dtype, copy=False).tobytes() + separator
    fit.finish()


def _text_row_ids(rows: Iterable[TextRow], tokenizer: Tokenizer, notes: Notes) -> Encoded:
    """Yield each row with the ids that its text would have in a corpus of texts, as `<i4`."""
    dtype = id_store.dtype_for(tokenizer.vocab_size)
    ahead, behind = tee(rows)
    for (_, ids), row in zip(text_ids((row.text for row in ahead), tokenizer, notes), behind, strict=True):
        yield row, np.frombuffer(ids, dtype).astype(CONVERSATION_IDS).tobytes()


def _given_ids(rows: Iterable[TokenRow], vocab_size: int) -> Encoded:
    """Yield each row with its own ids. Raises DataError for an id outside the vocabulary."""
    for row in rows:
        least, most = extremes(row.ids)
        if max(most, ~least) >= vocab_size:
            id_store.check_ids(plain_ids(row.ids), vocab_size, row.place)
        yield row, bytes(row)


def _joined(
    dtype: np.dtype[Any], encoded: Iterator[tuple[Document, bytes]], vocab_size: int
) -> tuple[np.dtype[Any], Encoded]:
    """Return rows of token ids in the form of texts. Other documents stay as they are."""
    first = next(encoded, None)
    if first is None:
        return dtype, ()
    encoded = chain([first], encoded)
    if not isinstance(first[0], TokenRow):
        return dtype, encoded
    narrow = id_store.dtype_for(vocab_size)

    def narrowed() -> Encoded:
        for row, stored in encoded:
            ids = np.frombuffer(stored, CONVERSATION_IDS)
            if np.count_nonzero(ids[1:] < 0):  # nothing predicts the first token, so its label does not matter
                raise MaskedRowError
            yield row, (plain_ids(ids) if ids[0] < 0 else ids).astype(narrow).tobytes()

    return narrow, narrowed()


def _all[Kind: Document](kind: type[Kind], documents: Iterable[Document]) -> Iterator[Kind]:
    """Yield the documents. Raises DataError at one of another kind."""
    last = None
    for document in documents:
        if not isinstance(document, kind):
            assert last is not None, "the first document has decided the kind"
            raise _mixed(last, document, "after") if isinstance(document, bytes) else _mixed(document, last, "before")
        last = document
        yield document


def _mixed(row: Document, other: Document, side: str) -> DataError:
    assert not isinstance(row, bytes)
    kinds: dict[type, str] = {Conversation: "a conversation", TokenRow: "token ids"}
    own, others = (kinds.get(type(document), "plain text") for document in (row, other))
    return DataError(
        f"{row.place} is {own}, but the row or file {side} it is {others}; a run trains on one kind, so name only that "
        "in data.source, for example with a pattern such as DIR/*.jsonl."
    )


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
    """Cut the documents into pieces, and group those into batches of about `BATCH_CHARACTERS`."""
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
