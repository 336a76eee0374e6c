"""Reads files as a run does, and returns what it would learn and say."""

from __future__ import annotations

import io
import json
import zipfile

import pytest

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.rows.documents import Conversation
from orchestrator.run.preparation.data_summary import reading_lines


def as_bytes(content):
    if isinstance(content, bytes):
        return content
    return (content if isinstance(content, str) else json.dumps(content)).encode()


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(as_bytes(content))
    return path


def zipped(files):
    out = io.BytesIO()
    with zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in files.items():
            archive.writestr(name, as_bytes(content))
    return out.getvalue()


def shown(document):
    """Return a text, or the contents of a conversation's turns, of which the learned ones are in brackets."""
    if not isinstance(document, Conversation):
        return document.decode()
    said = (turn["content"] for turn in document.messages)
    return [f"⟦{text}⟧" if number in document.answers else text for number, text in enumerate(said)]


def read(path, field="text", **settings):
    """Return the documents, and what the start says about them."""
    notes = Notes()
    documents = list(open_corpus(DataConfig(source=str(path), field=field, **settings), notes))
    return list(map(shown, documents)), "\n".join(reading_lines(notes, str(path), 0))


def refusal(path, field="text"):
    """Return the one line with which a file is refused, after its path."""
    with pytest.raises(DataError) as caught:
        read(path, field)
    assert str(caught.value).startswith(str(path)) and "\n" not in str(caught.value)
    return str(caught.value).removeprefix(str(path)).strip()
