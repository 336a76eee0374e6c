"""Turns text into UTF-8, by its byte order mark or by `data.encoding`.

An encoding is never guessed, nor taken from the locale: bytes do not prove theirs, and a wrong one garbles the text
without an error.
"""

from __future__ import annotations

import codecs
import io
import re
from collections.abc import Iterable, Iterator
from typing import BinaryIO

from orchestrator.data.errors import DataError
from orchestrator.data.formats.streams import blocks_of, split_beginning, stream_of

SAMPLE_BYTES = 2**16
"""The bytes that are examined to tell text from other content. More take time; fewer miss the control characters of a
binary file."""
_BYTE_ORDER_MARKS = {  # UTF-32 before UTF-16, whose mark is the beginning of the other
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_CONTROLS = bytes(set(range(32)) - set(b"\t\n\v\f\r\b\x1b"))
"""Control characters that text does not have. Terminal colours (ESC) and manual pages (backspace) are text."""
_MAX_CONTROLS = 0.01
"""Share of control characters above which a file is binary. A lower one refuses text with a few stray bytes."""
_NOT_PLAIN = re.compile(rb"[\x80-\xff\0\x1b]")


def check_encoding(encoding: str) -> None:
    """Raise DataError unless this is empty or the name of a text encoding."""
    try:
        "a".encode(encoding or "utf-8")
    except LookupError, ValueError:
        raise DataError(
            f"data.encoding '{encoding}' is no encoding; use a name of Python's, such as cp1252, cp1251, gbk, "
            "shift_jis or utf-16-le."
        ) from None


def is_utf8(encoding: str) -> bool:
    """Whether a `data.encoding` names UTF-8."""
    return bool(encoding) and codecs.lookup(encoding).name.startswith("utf-8")


def is_binary(sample: bytes) -> bool:
    """Whether these bytes have more control characters than text has."""
    return len(sample) - len(sample.translate(None, _CONTROLS)) > max(1, _MAX_CONTROLS * len(sample))


def as_utf8(stream: BinaryIO, path: str = "the file", encoding: str = "") -> BinaryIO:
    """Return the text of a stream as UTF-8 without a byte order mark. Invalid UTF-8 stays as it is.

    A mark goes before `encoding`. Reading raises DataError where the text is not in `encoding`.
    """
    beginning, stream = split_beginning(stream, len(codecs.BOM_UTF32))
    marked = next((name for mark, name in _BYTE_ORDER_MARKS.items() if beginning.startswith(mark)), "")
    if marked == "utf-8":
        stream.read(len(codecs.BOM_UTF8))
        return stream
    if marked:
        return stream_of(text.encode() for text in codecs.iterdecode(blocks_of(stream), marked, "replace"))
    if not encoding or is_utf8(encoding):
        return stream
    return stream_of(_converted(blocks_of(stream), path, encoding))


def decoded(content: bytes) -> str:
    """Return the text of a small file that any editor has saved. Invalid bytes become replacement characters."""
    return as_utf8(io.BytesIO(content)).read().decode("utf-8", "replace")


def _converted(blocks: Iterable[bytes], path: str, encoding: str) -> Iterator[bytes]:
    """Yield the blocks as UTF-8.

    One `data.encoding` holds for a whole folder, whose other files are mostly UTF-8. Decoding those would turn `ü` into
    `Ã¼` without an error. So a file stays as it is if, in its first block beyond ASCII, hardly a character is invalid.
    """
    decoder = codecs.getincrementaldecoder(encoding)()
    line = 1
    converts: bool | None = None
    try:
        for block in blocks:
            if converts is None and _NOT_PLAIN.search(block):
                text = block.decode("utf-8", "replace")
                invalid = text.count("\ufffd")
                # Convert if at least one in 20 of the characters beyond ASCII is invalid as UTF-8.
                converts = 20 * invalid >= len(text) - len(text.encode("ascii", "ignore"))
            converted = decoder.decode(block).encode("utf-8", "replace") if converts else block
            line += converted.count(b"\n")
            yield converted
        yield decoder.decode(b"", final=True).encode("utf-8", "replace")
    except UnicodeError as error:
        if isinstance(error, UnicodeDecodeError):
            line += error.object.count(b"\n", 0, error.start)
        raise DataError(
            f"{path}, line {line} is not in data.encoding={encoding}; name the encoding in which the file was saved, "
            "or save it again as UTF-8."
        ) from error


def not_utf8(path: str, content: bytes, first_line: int = 1) -> DataError:
    """Return the error for content that is invalid UTF-8, and begins in this line of its file."""
    line = first_line
    try:
        content.decode()
    except UnicodeDecodeError as error:
        line += content.count(b"\n", 0, error.start)
    return DataError(
        f"{path}, line {line} is not UTF-8; save the file as UTF-8, or set data.encoding to the encoding that it has. "
        "Windows and Excel write cp1252 in Western European languages, cp1250 in Central European ones, cp1251 in "
        "Cyrillic, gbk in Chinese, cp932 in Japanese and cp949 in Korean."
    )


def not_text(path: str) -> DataError:
    """Return the error for a file that `is_binary`."""
    return DataError(
        f"{path} is not text, nor a known format; leave it out of data.source, for example with a pattern such as "
        "DIR/*.txt. If it is compressed, do so only once, and end its name with .gz, .bz2, .xz or .zst. If it is "
        "UTF-16 without a byte order mark, set data.encoding=utf-16-le or utf-16-be. If it has token ids, decompress "
        "it and set data.id_type."
    )
