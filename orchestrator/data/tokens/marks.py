"""End-of-text marks in a text end its documents, so a file with marks gives the same tokens as one row for each."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from orchestrator.data.corpus.conversations import Conversation, Document
from orchestrator.data.corpus.reading import END_OF_TEXT
from orchestrator.data.notes import Notes, Topic

_NO_WORD = re.compile(r"^[^\w\s].*[^\w\s]$")
"""A token whose name is an ordinary word, such as END, is no mark."""


def split_at_marks(documents: Iterable[Document], notes: Notes, own: str = "", first: str = "") -> Iterator[Document]:
    """Yield the parts between marks that are not blank. `own` is the name of a tokenizer's separator.

    A part loses `first` at its beginning: that is the name of the token which every document gets there.
    """
    own = own if _NO_WORD.search(own) else ""
    start_mark = first.encode() if _NO_WORD.search(first) else b""
    marks = [mark.encode() for mark in dict.fromkeys((END_OF_TEXT, own)) if mark.strip()]
    pattern = re.compile(b"|".join(map(re.escape, marks)))
    for document in documents:
        if isinstance(document, Conversation) or not (marks[0] in document or marks[-1] in document):
            yield document if isinstance(document, Conversation) else _without(start_mark, document) or document
            continue
        start = 0
        for found in pattern.finditer(document):
            if found[0] == b"</s>" and _ends_in_struck_text(document, start, found.start()):
                continue
            notes.add(Topic.MARKS, found[0].decode())
            if (part := _without(start_mark, document[start : found.start()])).strip():
                yield part
            start = found.end()
        if (part := _without(start_mark, document[start:])).strip():
            yield part


def _without(first: bytes, part: bytes) -> bytes:
    return part.lstrip().removeprefix(first) if first and part[:200].lstrip().startswith(first) else part


def _ends_in_struck_text(document: bytes, start: int, end: int) -> bool:
    """Whether the </s> at `end` closes an <s> of HTML, which stands after other text of its line."""
    before, tag, inside = document[max(start, end - 1000) : end].rpartition(b"\n")[2].rpartition(b"<s>")
    return bool(tag and before.strip()) and b"</s>" not in inside
