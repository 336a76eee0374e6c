"""Encodes the conversations of a corpus in batches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.conversations.answers import ConversationEncoder
from orchestrator.data.notes import Notes
from orchestrator.data.rows.documents import Conversation, Document
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.id_writing import BATCH_CHARACTERS
from orchestrator.data.tokens.tokenizer import Tokenizer
from orchestrator.data.tokens.tokenizer_fit import TokenizerFit


def conversation_ids(
    documents: Iterable[Conversation], tokenizer: Tokenizer, notes: Notes, known: Iterable[bytes] = ()
) -> Iterator[tuple[Document, bytes]]:
    """Yield each conversation with the ids that its template writes, as `<i4`; those that do not count are `~id`."""
    encoder = ConversationEncoder(ChatTokenizer(tokenizer), notes)
    fit = TokenizerFit(tokenizer, notes)
    conversations = iter(documents)
    for stored, conversation in zip(known, conversations, strict=False):
        fit.add(conversation.text(), plain_ids(np.frombuffer(stored, "<i4", len(stored) // 4)), names_are_text=False)
        yield conversation, stored
    for batch in _batches(conversations):
        for conversation, ids in zip(batch, encoder.encode_batch(batch), strict=True):
            fit.add(conversation.text(), plain_ids(ids), names_are_text=False)
            yield conversation, ids.astype("<i4", copy=False).tobytes()
    fit.finish()


def _batches(documents: Iterable[Conversation]) -> Iterator[list[Conversation]]:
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
