"""End-of-text marks in a text end its documents, so a file with marks gives the same tokens as one row for each."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from orchestrator.data.corpus.conversations import Conversation, Document
from orchestrator.data.corpus.reading import END_OF_TEXT
from orchestrator.data.notes import Notes, Topic


def split_at_marks(documents: Iterable[Document], notes: Notes, own: str = "") -> Iterator[Document]:
    """Yield the parts between marks that are not blank. `own` is the name of a tokenizer's separator."""
    marks = [mark.encode() for mark in dict.fromkeys((END_OF_TEXT, own)) if mark.strip()]
    pattern = re.compile(b"|".join(map(re.escape, marks)))
    for document in documents:
        if isinstance(document, Conversation) or not (marks[0] in document or marks[-1] in document):
            yield document
            continue
        start = 0
        for found in pattern.finditer(document):
            if (part := document[start : found.start()]).strip():
                yield part
            start = found.end()
        if (part := document[start:]).strip():
            yield part
        for mark in marks:
            notes.add(Topic.MARKS, mark.decode(), number=document.count(mark))
