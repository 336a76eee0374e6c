"""Reads rows of JSON in bounded memory: one after the other, in an array, or in a list inside one object.

`_rows` tells these three forms apart by peeking at the first value, and `rows/rows.py` finds the document in each row.
`field` is `data.field`, and a *place* is the file and line that an error names.

    {"text": "a"} {"text": "b"}                    one after the other, as in JSON Lines: `_values`
    [{"text": "a"}, {"text": "b"}], or ["a", "b"]  an array: `_elements`
    {"version": 1, "data": [{"text": "a"}]}        a list inside one object: `_rows_in_object`

A messenger's export is a fourth form, whose reader calls `lists_of_messages`.

Python's `json` parses every value, and `_Scanner` only feeds it. `ijson` cannot take its place: it refuses the `NaN` of
an empty cell in pandas, and its fast parser makes another character of half an emoji, as in a tweet that was cut off.
"""

from __future__ import annotations

import codecs
import json
import os
import re
from collections.abc import Generator, Iterator
from contextlib import suppress
from typing import Any, BinaryIO

from orchestrator.data.errors import DataError
from orchestrator.data.formats.encodings import not_utf8
from orchestrator.data.formats.reading import HELD_OUT_SPLITS, Reading
from orchestrator.data.formats.sniffing import LONGEST_TOKEN, may_go_on
from orchestrator.data.formats.streams import BLOCK_BYTES
from orchestrator.data.notes import Topic
from orchestrator.data.rows.conversation_shapes import turns_in
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.field_paths import matching_names
from orchestrator.data.rows.limits import MAX_NESTING, MAX_ROW_BYTES, MAX_VALUES, row_too_large, too_deep
from orchestrator.data.rows.rows import documents_in, exporter_of, has_document, no_field, reads_ids

_LIST_NAMES = frozenset({"data", "rows", "records", "items", "examples", "documents", "texts", "train"})
"""The keys under which an object holds the rows."""
_SMALL_OBJECT = 4 * 2**20
"""Bytes of a file's first object up to which it is parsed whole, to see whether it is a row or holds the rows."""
_MAX_MEMBERS = 10_000
_CHAT_LEVELS = 4
"""Telegram's export of an account has its messages in `chats.list[n]`."""
_LONG_TEXT = 200
"""The length from which a string in an object is more likely its text than a title."""
_SPACE = re.compile(r"[ \t\n\r\v\f\ufeff\x1a\x1e]*")
"""White space, including what joined files have between their rows."""
# Matches the first `MAX_VALUES` strings, commas and opening brackets of a text, if it has that many.
_MANY_VALUES = re.compile(rf'(?:[^",\[{{]*+(?:"(?:[^"\\]++|\\.)*+"|[,\[{{])){{{MAX_VALUES}}}+', re.DOTALL)
_CAUSES = {
    r"['\u201c\u201d]": 'it has quotes other than "',
    r"[\r\n]": "a text is not closed in its line; a line break in it is written \\n",
    r"```": "it has a fence of Markdown",
    r"#|//|/\*": "it has a comment",
    r"[\]}]": "something is missing before a closing bracket, or a comma is too much",
    r"\Z": "the file ends inside a row",
}
"""What the parser stops at -> what that means."""
_NESTING = frozenset((dict, list))
_DECODER = json.JSONDecoder()


def read_json(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[Document]:
    """Yield the document of each row of a file in UTF-8. Raises DataError with the file and the row's place."""
    are_texts: bool | None = None
    for row, place in _rows(_Scanner(stream, path), field, reading):
        if are_texts is None and row is not None:
            are_texts = isinstance(row, str)
        _check_nesting(row, place)
        name = field or "text"
        is_text = are_texts and isinstance(row, str)
        if is_text:
            yield from documents_in({name: row}, name, place, reading.notes, columns=reading.columns)
        else:
            yield from _documents(row, field, place, reading)


def _documents(row: object, field: str, place: str, reading: Reading) -> Iterator[Document]:
    return documents_in(row, field, place, reading.notes, rated_down=reading.rated_down, columns=reading.columns)


def has_rows_in_sequence(stream: BinaryIO, field: str, path: str) -> bool:
    """Whether a file in UTF-8 is objects one after the other, as in JSON Lines. Raises DataError."""
    scanner = _Scanner(stream, path)
    return scanner.next() == "{" and _is_row(scanner.peek(limit=_SMALL_OBJECT), field)


def later_documents(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[Document]:
    """Yield the documents of a JSON file from any row on. The file must be one that `has_rows_in_sequence`."""
    for row, place in _values(_Scanner(stream, path)):
        _check_nesting(row, place)
        yield from _documents(row, field, place, reading)


def lists_of_messages(stream: BinaryIO, path: str) -> Iterator[Iterator[tuple[object, str]]]:
    """Yield the elements of each chat of a messenger's export, with their places. Each is read before the next.

    Such a file is one object, and often above the limit of a row. Raises DataError.
    """
    scanner = _Scanner(stream, path)
    while scanner.next():
        if scanner.next() == "[" and "messages" not in _as_object(scanner.peek_element(_SMALL_OBJECT)):
            yield _elements(scanner)
        else:
            yield from _lists_inside(scanner, _CHAT_LEVELS)


def _as_object(value: object) -> dict[str, object]:
    """Return an object as it is. Anything else, such as an element too large to peek at, counts as a whole chat."""
    return value if isinstance(value, dict) else {"messages": None}


def _lists_inside(scanner: _Scanner, levels: int) -> Iterator[Iterator[tuple[object, str]]]:
    """Go through the next value, and yield each list under the name `messages`."""
    closing = {"{": "}", "[": "]"}.get(scanner.next())
    if closing is None or not levels:
        scanner.value()
        return
    scanner.take(scanner.next())
    while not scanner.take(closing):
        name = scanner.value() if closing == "}" else None
        if closing == "}" and not scanner.take(":"):
            raise scanner.invalid("':' is missing")
        if name == "messages" and scanner.next() == "[":
            yield _elements(scanner)
        else:
            yield from _lists_inside(scanner, levels - 1)
        if not scanner.take(",") and scanner.next() != closing:
            raise scanner.invalid(f"',' or '{closing}' is missing" if scanner.next() else "the file ends too early")


def _rows(scanner: _Scanner, field: str, reading: Reading) -> Iterator[tuple[object, str]]:
    """Yield each row with its place."""
    if scanner.next() == "{" and not _is_row(scanner.peek(limit=_SMALL_OBJECT), field):
        yield from _rows_in_object(scanner, field, reading)
    elif scanner.next() == "[":
        first = scanner.peek_element(_SMALL_OBJECT)
        if turns_in([first]) is None or _is_row(first, field):  # otherwise each line is a conversation
            yield from _elements(scanner)
            while scanner.next() == "[":
                if isinstance(first, str):
                    raise DataError(f"{scanner.place} is another list; give each row a field '{field}' with its text.")
                yield from _elements(scanner)
    yield from _values(scanner)


def _values(scanner: _Scanner) -> Iterator[tuple[object, str]]:
    """Yield the remaining top-level values, each with its place."""
    while scanner.next():
        place = scanner.place
        yield scanner.value(), place
        scanner.take(",")  # lines that were copied out of an array


def _is_row(value: object, field: str) -> bool:
    """Whether this is an object with a document, and not one with a column of texts."""
    if isinstance(value, dict) and (exporter_of(value, field) or reads_ids(value, field)):
        return True
    if not isinstance(value, dict) or not has_document(value, field):
        return False
    return not any(isinstance(value[name], list) and not turns_in(value[name]) for name in matching_names(value, field))


def _elements(scanner: _Scanner) -> Iterator[tuple[object, str]]:
    """Yield the elements of the array that is next, each with its place."""
    scanner.take("[")
    number = 0
    while not scanner.take("]"):
        number += 1
        scanner.next()
        place = f"{scanner.place}, element {number}"
        yield scanner.value(), place
        if not scanner.take(",") and scanner.next() != "]":
            raise scanner.invalid("',' or ']' is missing" if scanner.next() else "the file ends inside its array")


def _rows_in_object(scanner: _Scanner, field: str, reading: Reading) -> Iterator[tuple[object, str]]:
    """Yield the rows of the list in the file's only object; or the object, if it has none."""
    place = scanner.place
    file = os.path.basename(scanner.path)
    members, list_name = yield from _members(scanner, field, reading)
    if not list_name:
        yield members, place
        return
    has_text = list_name not in _LIST_NAMES and any(
        isinstance(member, str) and member[_LONG_TEXT:] for member in members.values()
    )
    # If further values follow or the object has a text itself, the list did not hold the rows, and the file is refused.
    if scanner.next() or has_text or has_document(members, field):
        if matching_names([list_name], field):
            # The reader of rows refuses this one, with the advice for a field that has a list.
            yield {list_name: [""]}, place
        raise no_field(place, field, [*members, list_name])
    reading.notes.add(Topic.LIST, list_name if list_name in _LIST_NAMES else "", f"'{list_name[:40]}' in {file}")


def _members(
    scanner: _Scanner, field: str, reading: Reading
) -> Generator[tuple[object, str], None, tuple[dict[str, object], str]]:
    """Yield the rows of an object's list. Return its other members, and the name of that list."""
    place = scanner.place
    list_name = ""
    size = 0
    members: dict[str, object] = {}
    scanner.take("{")
    while not scanner.take("}"):
        name = scanner.value() if scanner.next() == '"' else None
        if name is None or not scanner.take(":"):
            raise scanner.invalid("a name in double quotes and ':' are missing", place)
        may_hold_rows = scanner.next() == "[" and not _is_row(members, field)
        if not (may_hold_rows and _holds_rows(name, scanner.peek_element(MAX_ROW_BYTES), field)):
            members[name] = scanner.value(place)
            size += scanner.last_size
        elif name.lower() in HELD_OUT_SPLITS:
            members[name] = None
            where = f"'{name}' in {os.path.basename(scanner.path)}"
            reading.notes.add(Topic.SKIPPED, "of a test or validation split", where, sum(1 for _ in _elements(scanner)))
        elif list_name:
            raise DataError(f"{place} has rows in '{list_name[:40]}' and in '{name[:40]}'; keep one list in the file.")
        else:
            list_name = name
            yield from _elements(scanner)
        if size > MAX_ROW_BYTES:
            raise row_too_large(place)
        if len(members) > _MAX_MEMBERS:
            raise no_field(place, field, members)
        if not scanner.take(",") and scanner.next() != "}":
            raise scanner.invalid("',' or '}' is missing", place)
    return members, list_name


def _holds_rows(name: str, first: object, field: str) -> bool:
    """Whether a list with this name and first element is the list of rows."""
    if exporter_of({name: [first]}, field):
        return False
    if isinstance(first, str):
        return name in _LIST_NAMES or name.lower() in HELD_OUT_SPLITS or bool(matching_names([name], field))
    return isinstance(first, dict) and turns_in([first]) is None and (name in _LIST_NAMES or _is_row(first, field))


def _check_nesting(row: object, place: str) -> None:
    """Raise DataError if a row has lists and objects more than `MAX_NESTING` levels deep."""
    level = [row]
    for _ in range(MAX_NESTING + 1):
        inside = [item.values() if isinstance(item, dict) else item for item in level if isinstance(item, dict | list)]
        if not inside:
            return
        inside = [values for values in inside if not _NESTING.isdisjoint(map(type, values))]  # fast for token ids
        level = [value for values in inside for value in values if type(value) in _NESTING]
    raise too_deep(place)


class _Scanner:
    """Gives a stream to Python's JSON parser, one value at a time. Only the present value is in memory."""

    def __init__(self, stream: BinaryIO, path: str) -> None:
        self.path = path
        self.last_size = 0
        """Characters of the latest value."""
        self._stream = stream
        self._decoder = codecs.getincrementaldecoder("utf-8")("surrogatepass")
        self._text = ""
        self._at = 0
        self._is_over = False
        self._line = 1
        self._line_end = "\n"

    @property
    def place(self) -> str:
        """File and present line."""
        return f"{self.path}, line {self._line}"

    def next(self) -> str:
        """Skip space and return the next character; nothing at the end."""
        if (character := self._text[self._at : self._at + 1]) in ("{", "["):  # asked for several times in each row
            return character
        while True:
            self._move(self._after_space(self._at))
            if self._at < len(self._text) or not self._read(BLOCK_BYTES):
                return self._text[self._at : self._at + 1]

    def take(self, character: str) -> bool:
        """Skip this character if it is the next one."""
        is_next = self.next() == character
        if is_next:
            self._at += 1
        return is_next

    def value(self, place: str = "") -> Any:
        """Return the next value, and move on. Errors name `place`, or else where the value begins."""
        self.next()
        parsed = self._parse(0, MAX_ROW_BYTES, place)
        if parsed is None:
            raise row_too_large(place or self.place)
        value, end = parsed
        self.last_size = end - self._at
        self._move(end)
        return value

    def peek(self, limit: int) -> object:
        """Return the next value; None if it has more than `limit` bytes."""
        parsed = self._parse(0, limit, "")
        return parsed and parsed[0]

    def peek_element(self, limit: int) -> object:
        """Return the first element of the array that is next; None if it is empty, invalid or above `limit` bytes."""
        with suppress(_InvalidJsonError):
            parsed = self._parse(1, limit, "")
            return parsed and parsed[0]
        return None

    def invalid(self, why: str, place: str = "", lines_on: int = 0) -> DataError:
        """Return the error for a row at `place` that is invalid here, or some lines further on."""
        place = place or self.place
        line = self._line + lines_on
        where = "" if place == f"{self.path}, line {line}" else f", in line {line}"
        return _InvalidJsonError(f"{place} is not valid JSON ({why}{where}); repair the line or remove it.")

    def _parse(self, skip: int, limit: int, place: str) -> tuple[Any, int] | None:
        """Return the value that begins after `skip` characters, and its end; None if it is beyond `limit` bytes.

        It parses what has been read. While the value may go on beyond that, it reads more and tries again.
        """
        many = None  # the text up to `MAX_VALUES`, once it has more; the parser then gets only that
        while True:
            try:
                text = self._text[: many.end()] if many else self._text
                value, end = _DECODER.raw_decode(text, self._after_space(self._at + skip))
                # A number that ends near the end of what has been read may have further digits.
                if self._is_over or end <= len(self._text) - LONGEST_TOKEN:
                    return value, end
                del value
            except json.JSONDecodeError as error:
                if many and may_go_on(error):
                    if limit < MAX_ROW_BYTES:
                        return None
                    raise DataError(
                        f"{place or self.place} begins a row of more than {MAX_VALUES // 2:,} values, which is the "
                        "limit; divide it into several rows, or remove the fields that are not needed."
                    ) from None
                if self._is_over or not may_go_on(error):
                    raise self._explained(error, place) from None
            except ValueError as error:
                raise self.invalid("a number has thousands of digits", place) from error
            except RecursionError:
                raise too_deep(place or self.place) from None
            text = ""
            self._text = self._text[self._at :]
            self._at = 0
            size = len(self._text) if self._text.isascii() else len(self._text.encode("utf-8", "surrogatepass"))
            if size > limit + LONGEST_TOKEN:
                return None
            # Doubling keeps the time linear, although the value is parsed from its beginning each time.
            self._read(max(BLOCK_BYTES, min(size, limit - size + BLOCK_BYTES)))
            many = _MANY_VALUES.match(self._text) if len(self._text) > _SMALL_OBJECT else None

    def _explained(self, error: json.JSONDecodeError, place: str) -> DataError:
        causes = (cause for start, cause in _CAUSES.items() if re.compile(start).match(error.doc, error.pos))
        why = next(causes, error.msg.removesuffix(" at").removesuffix(" starting"))
        return self.invalid(why, place, self._text.count(self._line_end, self._at, error.pos))

    def _after_space(self, start: int) -> int:
        space = _SPACE.match(self._text, start)
        assert space is not None
        return space.end()

    def _move(self, end: int) -> None:
        self._line += self._text.count(self._line_end, self._at, end)
        self._at = end

    def _read(self, size: int) -> bool:
        """Append up to `size` bytes to the text that is not yet parsed; return False at the end of the stream."""
        if self._is_over:
            return False
        block = self._stream.read(size)
        if not self._text and b"\r" in block and b"\n" not in block:
            self._line_end = "\r"
        self._text = self._text[self._at :]
        self._at = 0
        self._is_over = not block
        try:
            self._text += self._decoder.decode(block, final=not block)
        except UnicodeDecodeError as error:
            raise not_utf8(self.path, error.object, self._line + self._text.count("\n")) from None
        return bool(block)


class _InvalidJsonError(DataError):
    """The text is no JSON."""
