"""Finds the document in a row of JSON, a table or a dataset: the text in one field, or a conversation."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from checkpoint.compat.moved import moved_name
from orchestrator.data.corpus.conversations import (
    FIELDS,
    Document,
    NullTextError,
    conversation_in,
    has_conversation,
    turns_in,
)
from orchestrator.data.corpus.pairs import PAIR_FIELD, answer_fields, no_pair, pair_in
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic

USUAL_FIELDS = ("text", "content", "body", "document", "sentence", "story", "article", "review", "tweet", "code")
"""Names that people give to the field with the text."""
_LIST_OF_OBJECTS = re.compile(r"\[\s*\{")
_SHOWN_NAMES = 12
_KINDS = {bool: "true or false", int: "a number", float: "a number", list: "a list", dict: "an object", str: "a text"}


def __getattr__(name: str) -> Any:
    return moved_name(__name__, name)


def matching_names(names: Collection[Any], field: str) -> list[str]:
    """Return `field` if it is among the names; else those that differ from it only in letter case or spaces."""
    if not field:
        return []
    wanted = field.strip().casefold()
    return [field] if field in names else [name for name in names if str(name).strip().casefold() == wanted]


def has_document(names: Collection[Any], field: str) -> bool:
    """Whether rows with these fields have a text or a conversation."""
    if field == PAIR_FIELD:
        return answer_fields(names) is not None
    return bool(matching_names(names, field)) or has_conversation(list(names))


def documents_in(row: object, field: str, place: str, notes: Notes) -> Iterator[Document]:
    """Yield the document of a row, or count the row as one without text. Raises DataError."""
    documents = _pair(row, place) if field == PAIR_FIELD else (document_in(row, field, place),)
    if all(documents):
        yield from documents
    else:
        notes.add(Topic.SKIPPED, "with an empty or null text", os.path.basename(place))


def _pair(row: object, place: str) -> tuple[Document, ...]:
    try:
        return (b"",) if row is None or (isinstance(row, Mapping) and _is_blank(row)) else pair_in(row, place)
    except NullTextError:
        return (b"",)


def document_in(row: object, field: str, place: str) -> Document:
    """Return the text in a row's field, or else its conversation; nothing if it is empty or null.

    Raises DataError, which begins with `place`, when the row has neither.
    """
    if row is None or row == {}:
        return b""
    if not isinstance(row, Mapping):
        if turns_in(row) is None:
            raise DataError(f"{place} is {_kind(row)}, not an object with the field '{field}'; repair or remove it.")
        row = {"messages": row}
    text = row.get(field) if field else None
    if isinstance(text, str):
        if not _LIST_OF_OBJECTS.match(text) or (turns := turns_in(text)) is None:
            return text.encode("utf-8", "replace")
        row = {**row, field: turns}
    if _is_blank(row) and has_conversation(row):
        return b""
    try:
        if (conversation := conversation_in(row, field, place)) is not None:
            return conversation
    except NullTextError:
        return b""
    names = matching_names(row, field)
    if len(names) == 1 and names != [field]:
        return document_in(row, names[0], place)
    return text_in(row, field, place)


def _is_blank(row: Mapping[Any, object]) -> bool:
    return all(cell is None or (isinstance(cell, str) and not cell.strip()) for cell in row.values())


def text_in(row: object, field: str, place: str) -> bytes:
    """Return the text in a row's field as UTF-8; nothing if it is null. Raises DataError when there is none."""
    if not isinstance(row, Mapping) or field not in row:
        raise no_field(place, field, list(row) if isinstance(row, Mapping) else [])
    text = row[field]
    if isinstance(text, str):
        return text.encode("utf-8", "replace")
    if text is None or text != text:  # pandas writes NaN for an empty cell
        return b""
    mend = "set data.field to a field with text, or repair the row"
    if isinstance(text, list):
        mend = "join its parts into one text, or write each as a turn with 'role' and 'content'"
    elif isinstance(text, Mapping) and all(str(key).isdigit() for key in text):
        mend = "if pandas has written it, use to_json(orient='records')"
    raise DataError(f"{place} has no text in the field '{field}', but {_kind(text)}; {mend}.")


def no_field(place: str, field: str, names: Collection[Any], more: str = "") -> DataError:
    """Return the error for a row or table with these names of fields. `more` is another possible mend."""
    if field == PAIR_FIELD:
        return no_pair(place)
    listed = sorted(map(str, names))
    shown = [name if name.isprintable() and len(name) <= 40 else repr(name[:40]) for name in listed[:_SHOWN_NAMES]]
    known = f" (it has: {', '.join(shown)}{', ...' * (len(listed) > _SHOWN_NAMES)})" if listed else ""
    usual = next((name for one in USUAL_FIELDS for name in matching_names(listed, one) if name != field), "")
    if usual:
        mend = f"set data.field={usual.strip()}"
    elif FIELDS & set(listed):
        mend = (
            "set data.field, or for a conversation give it messages, prompt and completion, or instruction and output"
        )
    else:
        mend = f"set data.field{more}, or leave it out"
    return DataError(f"{place} has no text in the field '{field}'{known}; {mend}.")


def _kind(value: object) -> str:
    return _KINDS.get(type(value), f"a value of the type {type(value).__name__}")
