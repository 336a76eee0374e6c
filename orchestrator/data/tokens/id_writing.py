"""Writes the file of ids of a corpus: texts one after the other, or conversations with an index."""

from __future__ import annotations

import array
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import chain
from typing import BinaryIO

import numpy as np

from orchestrator.data.corpus.conversations import Conversation, Document
from orchestrator.data.digest import RunningDigest
from orchestrator.data.errors import DataError
from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.answers import ConversationEncoder
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import Tokenizer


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


def write_ids(corpus: Iterable[Document], tokenizer: Tokenizer, file: BinaryIO) -> WrittenIds:
    """Write the ids of all documents. The first one decides whether they are texts or conversations.

    Raises DataError when the corpus has both.
    """
    documents = iter(corpus)
    first = next(documents, None)
    encoder = _Conversations(tokenizer, first) if isinstance(first, Conversation) else _Texts(tokenizer)
    content, ids = RunningDigest(), RunningDigest()
    written = count = size = 0
    for document in chain([] if first is None else [first], documents):
        encoded = encoder.encode(document)
        content.add(bytes(document))
        ids.add(encoded)
        file.write(encoded)
        written += len(encoded)
        count += 1
        size += len(text_of(document))
    if isinstance(encoder, _Conversations):
        file.write(np.asarray(encoder.index, encoder.dtype).tobytes())
    tokens, dtype = written // encoder.dtype.itemsize, encoder.dtype.str
    return WrittenIds(tokens, count, size, content.hex(), ids.hex(), dtype, isinstance(encoder, _Conversations))


def text_of(document: Document) -> bytes:
    """Return what a document of either kind says."""
    return document.text() if isinstance(document, Conversation) else document


class _Texts:
    """Each text is followed by the separator, and preceded by a model's first token."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self.dtype = id_store.dtype_for(tokenizer.vocab_size)
        self._beginning, self._separator = (
            np.array([] if token is None else [token], dtype=self.dtype).tobytes()
            for token in (tokenizer.beginning, tokenizer.separator)
        )

    def encode(self, document: Document) -> bytes:
        if isinstance(document, Conversation):
            raise _mixed(document, "before")
        ids = self._tokenizer.encode(document).astype(self.dtype, copy=False)
        return self._beginning + ids.tobytes() + self._separator


class _Conversations:
    """A conversation has only the tokens that its template writes; the index says where it ends."""

    dtype = np.dtype("<i4")

    def __init__(self, tokenizer: Tokenizer, first: Conversation) -> None:
        self._encoder, self._latest = ConversationEncoder(ChatTokenizer(tokenizer)), first
        self.index = array.array("i")
        """See `Tokenised.index`."""

    def encode(self, document: Document) -> bytes:
        if not isinstance(document, Conversation):
            raise _mixed(self._latest, "after")
        self._latest, ids = document, self._encoder.encode(document)
        self.index.extend((len(ids), int(np.argmax(np.append(ids, 0) >= 0))))
        return ids.astype(self.dtype, copy=False).tobytes()


def _mixed(conversation: Conversation, side: str) -> DataError:
    return DataError(
        f"{conversation.place} is a conversation, but the row or file {side} it is plain text; a run trains on one "
        "kind, so name only that in data.source, for example with a pattern such as DIR/*.jsonl."
    )
