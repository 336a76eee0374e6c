"""Writes the file of ids of a corpus: texts one after the other, or conversations with an index.

Texts are encoded in batches on all cores, in memory that does not grow with their number.
"""

from __future__ import annotations

import array
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import chain, islice
from typing import IO, Any

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.digest import RunningDigest, digest
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import corpus_fingerprint
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.conversations import Conversation, Document
from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.answers import ConversationEncoder
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.pieces import Piece, pieces
from orchestrator.data.tokens.repeats import finding_repeats
from orchestrator.data.tokens.tokenizer import Ids, SubwordTokenizer, Tokenizer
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
_EXAMINED_BYTES = 2**18
_LIKE_A_NAME = re.compile(rb"<[^<>\s]{1,40}>|\[[/A-Z_]{2,24}\]")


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

    def fingerprint(self, vocab_size: int) -> str:
        """Return the fingerprint of the corpus that these ids make up."""
        return corpus_fingerprint(self.content, digest(self.ids, str(vocab_size)))


def write_ids(
    corpus: Iterable[Document], tokenizer: Tokenizer, file: IO[bytes], notes: Notes | None = None
) -> WrittenIds:
    """Encode the documents, and write them as `write_encoded` does. Raises DataError."""
    dtype, encoded = encode_documents(corpus, tokenizer, notes or Notes())
    return write_encoded(encoded, dtype, file)


def encode_documents(
    corpus: Iterable[Document], tokenizer: Tokenizer, notes: Notes, known: Iterable[bytes] = ()
) -> tuple[np.dtype[Any], Encoded]:
    """Return the type of the ids, and each document with its ids. `known` are those of the first documents.

    The first document decides whether they are texts or conversations. Raises DataError when the corpus has both.
    """
    documents = iter(corpus)
    first = list(islice(documents, 1))
    if first and isinstance(first[0], Conversation):
        return CONVERSATION_IDS, conversation_ids(chain(first, documents), tokenizer, notes, known)
    return id_store.dtype_for(tokenizer.vocab_size), text_ids(chain(first, documents), tokenizer, notes, known)


def write_encoded(encoded: Encoded, dtype: np.dtype[Any], file: IO[bytes]) -> WrittenIds:
    """Write the ids of all documents, then the index of conversations, then the documents that have an equal one."""

    def written() -> Encoded:
        for document, ids in encoded:
            file.write(ids)
            yield document, ids

    return record_ids(written(), dtype, file)


def record_ids(encoded: Encoded, dtype: np.dtype[Any], file: IO[bytes]) -> WrittenIds:
    """Count and hash the documents, and write all that `write_encoded` does but their ids."""
    are_conversations = dtype == CONVERSATION_IDS
    content = RunningDigest()
    hashed = RunningDigest()
    index = array.array("i")
    tokens = count = size = 0
    with finding_repeats() as repeats:
        for document, ids in encoded:
            raw = bytes(document)
            length = len(ids) // dtype.itemsize
            content.add(raw)
            hashed.add(ids)
            repeats.add(count, raw, tokens, tokens + length)
            tokens = tokens + length
            count = count + 1
            size = size + len(text_of(document))
            if are_conversations:  # see `Tokenised.index`
                index.extend((length, first_counted(ids)))
        file.write(np.asarray(index, "<i4").tobytes())
        found = repeats.write(file)
    return WrittenIds(tokens, count, size, content.hex(), hashed.hex(), dtype.str, are_conversations, *found)


def first_counted(ids: bytes) -> int:
    """Return the place of a conversation's first counted token; its length if it has none."""
    return int(np.argmax(np.append(np.frombuffer(ids, CONVERSATION_IDS), 0) >= 0))


def text_of(document: Document) -> bytes:
    """Return what a document of either kind says."""
    return document.text() if isinstance(document, Conversation) else document


def text_ids(
    documents: Iterable[Document], tokenizer: Tokenizer, notes: Notes, known: Iterable[bytes] = ()
) -> Iterator[tuple[Document, bytes]]:
    """Yield each text with its ids as `id_store.dtype_for` has them: a model's first token, the text, the separator."""
    dtype = id_store.dtype_for(tokenizer.vocab_size)
    fit = _Fit(tokenizer, notes)
    beginning, separator = (
        np.array([] if token is None else [token], dtype).tobytes()
        for token in (tokenizer.beginning, tokenizer.separator)
    )
    texts = map(_as_text, documents)
    for stored, document in zip(known, texts, strict=False):
        inner = stored[len(beginning) : len(stored) - len(separator)]
        fit.add(document, np.frombuffer(inner, dtype, len(inner) // dtype.itemsize))
        yield document, stored
    for document, ids in encoded_texts(texts, tokenizer):
        fit.add(document, ids)
        yield document, beginning + ids.astype(dtype, copy=False).tobytes() + separator
    fit.finish()


def conversation_ids(
    documents: Iterable[Document], tokenizer: Tokenizer, notes: Notes, known: Iterable[bytes] = ()
) -> Iterator[tuple[Document, bytes]]:
    """Yield each conversation with the ids that its template writes, as `<i4`; those that do not count are `~id`."""
    encoder = ConversationEncoder(ChatTokenizer(tokenizer), notes)
    fit = _Fit(tokenizer, notes)
    conversations = _as_conversations(documents)
    for stored, conversation in zip(known, conversations, strict=False):
        fit.add(conversation.text(), plain_ids(np.frombuffer(stored, "<i4", len(stored) // 4)), names_are_text=False)
        yield conversation, stored
    for batch in _conversation_batches(conversations):
        for conversation, ids in zip(batch, encoder.encode_batch(batch), strict=True):
            fit.add(conversation.text(), plain_ids(ids), names_are_text=False)
            yield conversation, ids.astype("<i4", copy=False).tobytes()
    fit.finish()


def _as_text(document: Document) -> bytes:
    if isinstance(document, Conversation):
        raise _mixed(document, "before")
    return document


def _as_conversations(documents: Iterable[Document]) -> Iterator[Conversation]:
    last = None
    for document in documents:
        if not isinstance(document, Conversation):
            assert last is not None, "the first document has decided the kind"
            raise _mixed(last, "after")
        last = document
        yield document


def _conversation_batches(documents: Iterable[Conversation]) -> Iterator[list[Conversation]]:
    batch: list[Conversation] = []
    size = 0
    for document in documents:
        if size >= BATCH_CHARACTERS // 2:  # their tokens have offsets, too
            yield batch
            batch = []
            size = 0
        batch.append(document)
        size += len(bytes(document))
    if batch:
        yield batch


def _mixed(conversation: Conversation, side: str) -> DataError:
    return DataError(
        f"{conversation.place} is a conversation, but the row or file {side} it is plain text; a run trains on one "
        "kind, so name only that in data.source, for example with a pattern such as DIR/*.jsonl."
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


class _Fit:
    """Counts the signs that a tokenizer does not fit a corpus. It is shown each document with its ids."""

    def __init__(self, tokenizer: Tokenizer, notes: Notes) -> None:
        self._tokenizer = tokenizer if isinstance(tokenizer, SubwordTokenizer) else None
        self._notes = notes
        self._names = {name.encode() for name in self._tokenizer.special_names} if self._tokenizer else set()
        self._characters: Counter[str] = Counter()
        self._left = _EXAMINED_BYTES

    def add(self, text: bytes, ids: Ids, *, names_are_text: bool = True) -> None:
        """Count unknown tokens, and names of special tokens that were encoded as plain text."""
        if self._tokenizer is None:
            return
        if self._tokenizer.unknown is not None:
            self._notes.add(Topic.UNKNOWN, number=int(np.count_nonzero(ids == self._tokenizer.unknown)))
        if names_are_text and (b"<" in text or b"[" in text):
            for found in _LIKE_A_NAME.finditer(text):
                if found[0] in self._names:
                    self._notes.add(Topic.SPECIAL, example=found[0].decode())
        if self._left > 0:
            self._characters.update(text[: self._left].decode("utf-8", "ignore"))
            self._left -= len(text)

    def finish(self) -> None:
        """Count the letters of the first documents that get no id: BPE without an unknown token drops them."""
        if self._tokenizer is None:
            return
        letters = {letter: number for letter, number in self._characters.most_common() if letter.isalnum()}
        ids_of = self._tokenizer.ids_of
        unknown = self._tokenizer.unknown
        if dropped := [one for one in letters if (ids := ids_of(one)) == ids_of(2 * one) and unknown not in ids]:
            share = sum(letters[letter] for letter in dropped) / sum(letters.values())
            self._notes.add(Topic.DROPPED, example="".join(dropped[:5]), number=max(1, round(1000 * share)))
