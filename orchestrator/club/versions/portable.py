"""Writes what is learned of an export or a document as ordinary rows, for sending it to other people.

Such a file has much that must stay at home: the account, phone numbers, pictures, comments and other branches. The rows
also need no further library, and no file of ratings beside them.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import chain, islice
from pathlib import Path

from orchestrator.data.corpus.files import TextFiles
from orchestrator.data.errors import DataError
from orchestrator.data.formats.formats import ARTICLES, MAILBOX, MESSENGER, PDF, POSTS, WHATSAPP, WORD
from orchestrator.data.formats.reading import Reading
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.conversations import Conversation, Document

_REWRITTEN = frozenset(kind.name for kind in (MESSENGER, WHATSAPP, PDF, WORD, MAILBOX, ARTICLES, POSTS))


def write_portable(source: Path, field: str, target: Path, notes: Notes) -> bool:
    """Write the rows of a file as JSON Lines, and return True; or return False for an ordinary file.

    `notes` receives what the rows lack. Raises DataError and OSError.
    """
    documents: Iterator[Document] = iter(TextFiles(str(source), field, Reading(notes=notes)))
    try:
        first = list(islice(documents, 1))
    except DataError:
        if _is_rewritten(notes):
            raise
        return False  # it may have pairs; if not, its own check says what is wrong
    if not (first and _is_rewritten(notes)):
        return False
    with target.open("w", encoding="utf-8") as file:
        file.writelines(json.dumps(_row(one), ensure_ascii=False) + "\n" for one in chain(first, documents))
    return True


def _is_rewritten(notes: Notes) -> bool:
    is_export = bool(notes.total(Topic.EXPORTED) or notes.total(Topic.OF_EXPORT))
    return is_export or any(kind in _REWRITTEN for kind, _, _ in notes.of(Topic.TAKEN))


def _row(document: Document) -> dict[str, object]:
    if not isinstance(document, Conversation):
        return {"text": document.decode("utf-8", "replace")}
    turns = [
        turn | {"weight": 0} if turn["role"] == "assistant" and number not in document.answers else turn
        for number, turn in enumerate(document.messages)
    ]
    return {"messages": turns}
