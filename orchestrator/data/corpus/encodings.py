"""Turns text of any encoding into UTF-8. An encoding is used only if it is certain or named, and never the locale's."""

from __future__ import annotations

import codecs
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import BinaryIO

from orchestrator.data.corpus.streams import blocks_of, split_beginning, stream_of
from orchestrator.data.errors import DataError

SAMPLE_BYTES = 2**16
"""Examined to tell text from other content. More take time; fewer miss the control characters of a binary file."""
_BYTE_ORDER_MARKS = {  # UTF-32 before UTF-16, whose mark is the beginning of the other
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_MARKS = tuple(_BYTE_ORDER_MARKS)
_WIDE = {"utf-32-le": (4, 1), "utf-32-be": (4, 2), "utf-16-le": (2, 1), "utf-16-be": (2, 0)}
"""Encoding -> bytes of a unit, and the place in it of the byte that names the script."""
_CONTROLS = bytes(set(range(32)) - set(b"\t\n\v\f\r\b\x1b"))
"""Control characters that text does not have. Terminal colours (ESC) and manual pages (backspace) are text."""
_MAX_CONTROLS = 0.01
"""Share of control characters above which a file is binary. A lower one refuses text with a few stray bytes."""
_USUAL = (
    *("cp1252", "cp1251", "gb18030", "cp932", "cp949", "big5", "euc_jp", "cp1250", "koi8_r", "cp1253", "cp1254"),
    *("cp1255", "cp1256", "cp874", "mac_roman", "utf_16_le", "utf_16_be"),
)
"""What Windows, Excel and older systems write, the most frequent first."""
_LATIN = ("cp1252", "cp1250", "cp1254", "mac_roman")
_NOT_LATIN = re.compile(rb"[\x80-\xff]{4}|\0|[\x80-\xff].[\x80-\xff].[\x80-\xff].[\x80-\xff]")
_SHOWN_ENCODINGS = 3
_NOT_PLAIN = re.compile(rb"[\x80-\xff\0\x1b]")


def check_encoding(encoding: str) -> None:
    """Raise DataError unless this is empty or the name of a text encoding."""
    try:
        "a".encode(encoding or "utf-8")
    except (LookupError, ValueError):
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

    A mark goes before `encoding`, and so does text that is evidently UTF-8, because folders mix files of several
    origins. Reading raises DataError where the text is not in `encoding`.
    """
    beginning, stream = split_beginning(stream, SAMPLE_BYTES)
    if beginning.startswith(_MARKS):
        mark, known = next(pair for pair in _BYTE_ORDER_MARKS.items() if beginning.startswith(pair[0]))
        if known == "utf-8":
            stream.read(len(mark))
            return stream
    else:
        known = _wide_encoding(beginning) if b"\0" in beginning else ""
    if known:
        return stream_of(text.encode() for text in codecs.iterdecode(blocks_of(stream), known, "replace"))
    return stream_of(_converted(blocks_of(stream), path, encoding)) if encoding and not is_utf8(encoding) else stream


def _wide_encoding(sample: bytes) -> str:
    """Return the variant of UTF-16 or UTF-32 in which a sample is text, mostly ASCII or of one alphabet; or nothing."""
    for encoding, (width, script) in _WIDE.items():
        scripts = sample[script::width]
        if not scripts or len(sample) % width:
            continue
        (_, most), *second = Counter(scripts).most_common(2)
        is_ascii = scripts.count(0) > len(scripts) / 2
        with suppress(UnicodeDecodeError):
            text = codecs.getincrementaldecoder(encoding)().decode(sample)
            is_alphabet = most + sum(number for _, number in second) > 0.9 * len(scripts) and " " in text
            if (is_ascii or is_alphabet) and not is_binary(text.encode()):
                return encoding
    return ""


def _converted(blocks: Iterable[bytes], path: str, encoding: str) -> Iterator[bytes]:
    """Yield the blocks as UTF-8. The first one that is not plain ASCII shows whether they are UTF-8 already."""
    decoder = codecs.getincrementaldecoder(encoding)()
    line = 1
    converts: bool | None = None
    try:
        for block in blocks:
            if converts is None and _NOT_PLAIN.search(block):
                text = block.decode("utf-8", "replace")
                invalid = text.count("\ufffd")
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
    """Return the error for content that is invalid UTF-8.

    Bytes do not prove their encoding, and a wrong one garbles without an error. So the user, who knows the language,
    is shown what the likely ones make of the text.
    """
    start = 0
    try:
        content.decode()
    except UnicodeDecodeError as error:
        start = error.start
    line = first_line + content.count(b"\n", 0, start)
    readings = ", ".join(f"{name} reads {text!r}" for name, text in _readings(content, start))
    return DataError(
        f"{path}, line {line} is not UTF-8; save the file as UTF-8, or set data.encoding to the encoding that it has"
        + (f" (only you can tell: {readings})." if readings else ".")
    )


def _readings(content: bytes, invalid: int) -> list[tuple[str, str]]:
    """Return the likeliest encodings, each with its text around the first invalid byte."""
    from charset_normalizer import from_bytes

    if b"\0" in content[:SAMPLE_BYTES]:
        sample = content[:4096]
    else:  # whole lines, so that no character is cut
        start = max(content.rfind(b"\n", 0, invalid) + 1, invalid - 200)
        sample = content[start : start + 4096]
        sample = sample[: sample.rfind(b"\n") + 1] or sample
    matches = from_bytes(sample, cp_isolation=list(_USUAL), threshold=0.5, enable_fallback=False)
    ranked = [name for match in matches for name in _USUAL if name in match.could_be_from_charset]
    if not _NOT_LATIN.search(sample):  # single letters in words of ASCII, where the library's order is poor
        ranked = [name for name in _LATIN if name in ranked] or ranked
    shown: dict[str, list[str]] = {}
    for name in ranked:
        words = (word for word in sample.decode(name, "replace").split() if not word.isascii())
        shown.setdefault(" ".join(dict.fromkeys(words))[:24], []).append(name)
    readings = [(min(names, key=_USUAL.index).replace("_", "-"), text) for text, names in shown.items() if text]
    return readings[:_SHOWN_ENCODINGS]
