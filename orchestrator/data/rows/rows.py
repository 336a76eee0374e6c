"""Finds the document in a row of JSON, a table or a dataset: the text in one field, a conversation, or token ids.

Conversations, preference pairs and exported chats are only recognised here. An extension reads each of these kinds.

The readers of files call `documents_in` or `table_documents` for each row. In them, `field` is `data.field`, `place`
names the file and row for errors, `columns` are the further numbers that a custom loss asks for, and `notes` counts
what is skipped or ignored, for the report at the start of a run.

In preference tuning, `field` is `PAIR_FIELD`, and each row gives two conversations: the chosen and the rejected one. In
the names below, *words* are a text or a conversation, as opposed to token ids.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

from orchestrator.data.chats.assistants import OPEN_WEBUI, RatedDown, assistant_of
from orchestrator.data.errors import DataError, LeftOutError, NullTextError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.conversation_shapes import (
    BESIDE_TURNS,
    FIELDS,
    PAIR_FIELD,
    field_name,
    has_conversation,
    is_preference,
    names_turns,
    no_pair,
    preference_fields,
    turns_in,
)
from orchestrator.data.rows.documents import Conversation, Document, TextRow
from orchestrator.data.rows.embedded_pictures import PICTURES, without_pictures
from orchestrator.data.rows.empty_values import ignored, without_filled_keys
from orchestrator.data.rows.field_paths import MISSING, matching_names, paths_to, roots_of, value_at
from orchestrator.data.rows.limits import MAX_ROW_BYTES, row_too_large
from orchestrator.data.rows.numbers import ID_COLUMNS, IDS, LABELS, WEIGHTS, row_values, token_row, unread_weights
from sharding.extensions import Hook

USUAL_FIELDS = ("text", "content", "body", "document", "sentence", "story", "article", "review", "tweet", "code")
"""Names that people give to the field with the text."""
_LIST_OF_OBJECTS = re.compile(r"\[\s*\{")
_NUMBERING = re.compile(r"(?i)(.*_)?(id|idx|index|label)|unnamed.*")
_OF_TURNS = FIELDS - BESIDE_TURNS
_SHOWN_NAMES = 12
_KINDS = {bool: "true or false", int: "a number", float: "a number", list: "a list", dict: "an object", str: "a text"}

_READ_CONVERSATION: Hook[Callable[[Mapping[Any, Any], str, str], Conversation]] = Hook(
    "orchestrator", "conversation_rows", "conversation_in"
)
_READ_PAIR: Hook[Callable[..., tuple[Conversation, Conversation]]] = Hook("orchestrator", "pair_rows", "pair_in")
_READ_CHAT: Hook[Callable[[Mapping[Any, Any], str, str, Notes, RatedDown], Iterator[Document]]] = Hook(
    "orchestrator", "chats.exported_rows", "read_chat"
)


def has_document(names: Collection[Any], field: str) -> bool:
    """Whether rows with these fields have a text, a conversation or token ids."""
    if field == PAIR_FIELD:
        return preference_fields(names) is not None
    return _has_words(names, field) or bool(matching_names(names, IDS))


def _has_words(names: Collection[Any], field: str) -> bool:
    """Whether rows with these fields have a text or a conversation."""
    return bool(matching_names(names, field) or roots_of(names, field)) or has_conversation(list(names))


def reads_ids(names: Collection[Any], field: str) -> bool:
    """Whether `input_ids` are read of rows with these fields: if `data.field` names them, or there is no text."""
    if field == PAIR_FIELD or (field != IDS and field in names):
        return False
    return _prefers_ids(tuple(names), field)


@lru_cache(maxsize=4)  # the rows of a file mostly have the same fields
def _prefers_ids(names: tuple[Any, ...], field: str) -> bool:
    return bool(matching_names(names, IDS)) and (field.lower() == IDS or not _has_words(names, field))


def documents_in(
    row: object,
    field: str,
    place: str,
    notes: Notes,
    *,
    is_table: bool = False,
    rated_down: RatedDown | None = None,
    columns: Sequence[str] = (),
) -> Iterator[Document]:
    """Yield the document of a row, or count the row as one without text. Raises DataError.

    `is_table` says that the row is from a format whose cells are all texts. `rated_down` and `columns` are those of
    `Reading`.
    """
    cells = row if isinstance(row, Mapping) else {}
    if reads_ids(cells, field):
        yield from _ids_in(cells, place, notes, is_table, columns)
        return
    for document in _words_in(_without(row, columns, field), field, place, notes, is_table, rated_down):
        if len(cells) > 1:
            _note_weights(cells, place, notes, columns)
            if IDS in cells and field != PAIR_FIELD:
                notes.add(Topic.BESIDE_TEXT, "", os.path.basename(place))
        if columns and isinstance(document, bytes):
            yield TextRow(document, place, row_values(cells, place, columns, is_table=is_table))
        elif columns and isinstance(document, Conversation):
            yield replace(document, columns=row_values(cells, place, columns, is_table=is_table))
        else:
            yield document


def _without(row: object, columns: Sequence[str], field: str) -> object:
    """Return a row without the loss's columns, so that only the loss interprets a `weight` or `label` of 0."""
    if not columns or not isinstance(row, Mapping):
        return row
    asked = {key for name in columns for key in matching_names(row, name)} - _OF_TURNS - {field}
    return {key: cell for key, cell in row.items() if key not in asked}


def _note_weights(row: Mapping[Any, Any], place: str, notes: Notes, columns: Sequence[str]) -> None:
    for name in unread_weights(row, columns):
        notes.add(Topic.UNREAD, name, os.path.basename(place))


def _ids_in(
    row: Mapping[Any, Any], place: str, notes: Notes, is_table: bool, columns: Sequence[str]
) -> Iterator[Document]:
    """Yield a row's token ids, and note the keys that are ignored. A row without ids is counted as skipped."""
    tokens = token_row(row, place, columns, is_table=is_table)
    if tokens is None:
        notes.add(Topic.SKIPPED, "without token ids", os.path.basename(place))
        return
    if len(read := _id_columns(tuple(row), tuple(columns))) < len(row):
        notes.add_all(ignored(row, set(read)), os.path.basename(place))
        _note_weights(row, place, notes, columns)
    yield tokens


@lru_cache(maxsize=4)
def _id_columns(names: tuple[Any, ...], columns: tuple[str, ...]) -> tuple[str, ...]:
    """Return the fields that are read of a row with token ids."""
    return tuple(dict.fromkeys(key for name in (*ID_COLUMNS, *columns) for key in matching_names(names, name)))


def _words_in(
    row: object, field: str, place: str, notes: Notes, is_table: bool, rated_down: RatedDown | None
) -> Iterator[Document]:
    """Yield the text or the conversation of a row, or the two of a pair."""
    if isinstance(row, Mapping) and (program := exporter_of(row, field)):
        read_chat = _READ_CHAT.require(f"{place}, which is a chat of {program},")
        yield from read_chat(row, program, place, notes, rated_down or {})
        return
    if isinstance(row, Mapping) and field != PAIR_FIELD and _is_of_export(row, field):
        notes.add(Topic.OF_EXPORT, "", os.path.basename(place))
    try:
        documents = _pair(row, place, is_table) if field == PAIR_FIELD else (document_in(row, field, place),)
    except LeftOutError as error:
        notes.add(Topic.SKIPPED, str(error), os.path.basename(place))
        return
    if isinstance(documents[0], bytes):
        plain, pictures = without_pictures(documents[0])
        if pictures:
            notes.add(Topic.REMOVED, PICTURES, os.path.basename(place), pictures)
            documents = (plain if plain.strip() else b"",)
    if not all(documents):
        notes.add(Topic.SKIPPED, "with an empty or null text", os.path.basename(place))
        return
    if isinstance(documents[0], Conversation):
        notes.add_all(documents[0].remarks, os.path.basename(place))
    elif isinstance(row, Mapping) and len(row) > 1 and not FIELDS.isdisjoint(row.keys() - {field}):
        notes.add_all(ignored(row, {*roots_of(row, field), field}), os.path.basename(place))
    yield from documents


def exporter_of(row: Mapping[Any, Any], field: str) -> str:
    """Return the assistant that has exported a row; nothing if none has, or if `field` asks for another part of it."""
    if not (program := assistant_of(row)) or field == PAIR_FIELD:
        return ""
    if program != OPEN_WEBUI and has_conversation(row, field):  # a data set that has kept its source beside its turns
        return ""
    return program if field.endswith("messages") or not roots_of(row, field) else ""


def _is_of_export(row: Mapping[Any, Any], field: str) -> bool:
    """Whether `field` names another part of an assistant's chat, or the chat is one of Open WebUI without its tree."""
    chat = row.get("chat")
    is_chat = bool(assistant_of(row)) or (isinstance(chat, Mapping) and "messages" in chat)
    return is_chat and not has_conversation(row, field)


def table_documents(
    names: Sequence[str],
    rows: Callable[[list[str]], Iterable[tuple[str, dict[str, Any]]]],
    field: str,
    notes: Notes,
    columns: Sequence[str] = (),
) -> Iterator[Document]:
    """Yield the documents of Parquet or of a saved data set. `rows` yields each row's place and these columns of it."""
    has_ids = reads_ids(names, field)
    read = list(_id_columns(tuple(names), tuple(columns))) if has_ids else matching_names(names, field)
    if not has_ids and (not read or not FIELDS.isdisjoint(map(field_name, names))):
        read = list(names)  # all of them, so that the start of the run can name the keys that are ignored
    read += [name for name in names if name.strip().lower() in WEIGHTS]
    read += [key for name in columns for key in matching_names(names, name)]
    # Columns that are not read get a placeholder, so that notes and errors can name them. Their values may be too large
    # to read only for that.
    unread = {name: True for name in names if name not in read and (has_ids or columns or name == IDS)}
    for place, row in rows(list(dict.fromkeys(read))):
        if any(isinstance(cell, str) and len(cell) > MAX_ROW_BYTES for cell in row.values()):
            raise row_too_large(place)
        if has_ids and isinstance(row.get(LABELS), int | float):  # the class of the row, in a set for classification
            del row[LABELS]
            notes.add(Topic.IGNORED, repr(LABELS), os.path.basename(place))
        cells = row if has_ids else without_filled_keys(row)
        yield from documents_in(cells | unread, field, place, notes, columns=columns)


def _pair(row: object, place: str, is_table: bool) -> tuple[Document, ...]:
    """Return the two conversations of a preference pair, or one empty document if the row is blank or null."""
    if row is None or (isinstance(row, Mapping) and _is_blank(row)):
        return (b"",)
    try:
        return _READ_PAIR.require("train.objective=dpo")(row, place, is_table=is_table)
    except NullTextError:
        return (b"",)


def document_in(row: object, field: str, place: str) -> Document:
    """Return the text in a row's field, or else its conversation; nothing if it is empty or null.

    Raises DataError, which begins with `place`, when the row has neither. These forms are tried in order:

        [{"role": ...}, ...]              a bare list of turns
        field `a.b` or `q,a`              a nested field, or a question and its answer
        {"text": "..."}                   a text, unless it is a list of turns that was printed into a cell
        {"messages": [...]}               a conversation, in any shape of `conversation_shapes.py`
        {"Text ": "..."}                  the field, with other letter case or spaces
    """
    if row is None or row == {}:
        return b""
    if not isinstance(row, Mapping):
        if turns_in(row) is None:
            raise DataError(f"{place} is {_kind(row)}, not an object with the field '{field}'; repair or remove it.")
        row = {"messages": row}
    if ("." in field or "," in field) and not matching_names(row, field):
        return _at_paths(row, field, place)
    text = row.get(field) if field else None
    if isinstance(text, str):
        if not _LIST_OF_OBJECTS.match(text) or (turns := turns_in(text)) is None:
            return text.encode("utf-8", "replace")
        row = {**row, field: turns}
    if _is_blank(row) and has_conversation(row):
        return b""
    if names_turns(row, field) or has_conversation(row, field):
        return _conversation(row, field, place)
    names = matching_names(row, field)
    if len(names) == 1 and names != [field]:
        return document_in(row, names[0], place)
    # Before giving up, look for a text or for turns nested in another field, so that the error can name the path.
    if not isinstance(row.get(field), str | list) and (field not in row or isinstance(row[field], Mapping)):
        wanted = (field, *USUAL_FIELDS, "messages", "conversations")
        if (
            not preference_fields(row)
            and not row.keys() & set(USUAL_FIELDS) - {field}
            and (path := next(paths_to(row, wanted), ""))
        ):
            if path == "chat.messages" and turns_in(value_at(row, path)):  # Open WebUI's export, without its tree
                return _at_paths(row, path, place)
            raise DataError(
                f"{place} has no text in the field '{field}', but inside another; set data.field={path[:80]}."
            )
    return text_in(row, field, place)


def _conversation(row: Mapping[Any, Any], field: str, place: str) -> Document:
    try:
        return _READ_CONVERSATION.require(f"{place}, which is a conversation,")(row, field, place)
    except NullTextError:
        return b""


def _at_paths(row: Mapping[Any, Any], field: str, place: str) -> Document:
    """Return the document of a row for a `data.field` that names a field inside another, or two fields."""
    paths = field.split(",", 1)
    values = [value_at(row, path) for path in paths]
    for path, value in zip(paths, values, strict=True):
        if value is MISSING:
            raise no_field(place, path.strip(), list(row))
    roots = roots_of(row, field)
    beside = {name: cell for name, cell in row.items() if field_name(name) in BESIDE_TURNS and name not in roots}
    chosen = dict(zip(("prompt", "completion"), values, strict=False)) if len(paths) > 1 else {field: values[0]}
    if len(paths) == 1 and isinstance(parent := value_at(row, field.rpartition(".")[0]), Mapping):
        beside |= {name: cell for name, cell in parent.items() if name in BESIDE_TURNS}
    document = document_in(beside | chosen, "" if len(paths) > 1 else field, place)
    if isinstance(document, Conversation):
        return replace(document, remarks=document.remarks | ignored(row, {*roots, *beside}))
    return document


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
    advice = "set data.field to a field with text, or repair the row"
    if isinstance(text, list) and text and isinstance(text[0], int):
        advice = f"if these are token ids, name the field '{IDS}'"
    elif isinstance(text, list):
        advice = "join its parts into one text, or write each as a turn with 'role' and 'content'"
    elif isinstance(text, Mapping) and all(str(key).isdigit() for key in text):
        advice = "if pandas has written it, use to_json(orient='records')"
    raise DataError(f"{place} has no text in the field '{field}', but {_kind(text)}; {advice}.")


def no_field(place: str, field: str, names: Collection[Any], more: str = "") -> DataError:
    """Return the error for a row or table with these names of fields. `more` is another possible fix."""
    if field == PAIR_FIELD:
        return no_pair(place)
    if fields := preference_fields(names):
        return is_preference(place, fields)
    listed = sorted(map(str, names))
    shown = [name if name.isprintable() and len(name) <= 40 else repr(name[:40]) for name in listed[:_SHOWN_NAMES]]
    ellipsis = ", ..." if len(listed) > _SHOWN_NAMES else ""
    known = f" (it has: {', '.join(shown)}{ellipsis})" if listed else ""
    usual = next(
        (name for candidate in USUAL_FIELDS for name in matching_names(listed, candidate) if name != field), ""
    )
    if usual:
        advice = f"set data.field={usual.strip()}"
    elif _OF_TURNS & set(listed):
        advice = (
            "set data.field, or for a conversation give it messages, prompt and completion, or instruction and output, "
            "or name the fields of question and answer in it, with a comma between"
        )
    else:
        advice = f"set data.field{more}, or leave it out"
    is_numbered = any(_NUMBERING.fullmatch(name) for name in listed)
    # Two fields, neither of which is an id or a label, are probably a question and its answer.
    if len(names) == 2 and not is_numbered and all(str(name) in shown and "," not in str(name) for name in names):
        both = shlex.quote("data.field=" + ",".join(map(str, names)))
        advice = f"{advice.partition(', or name the fields')[0]} ({both} reads them as a question and its answer)"
    elif len(listed) > 1 and not usual and "comma" not in advice:
        advice += " (two names with a comma between them are a question and its answer)"
    return DataError(f"{place} has no text in the field '{field}'{known}; {advice}.")


def _kind(value: object) -> str:
    return _KINDS.get(type(value), f"a value of the type {type(value).__name__}")
