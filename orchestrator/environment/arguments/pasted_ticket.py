"""Finds a ticket in what a user has pasted: wrapped by mail, quoted, in a sentence, or with invisible characters.

A *ticket* is the secret line of text with which a machine joins a run. It is `PREFIX`, followed by the base64url
encoding of a checksum and of the zlib-compressed (*packed*) content. `cli/main.py` cleans a command's arguments with
this module before it parses them. Characters outside the base64url alphabet are dropped. That is safe, because the
checksum validates the result.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import unicodedata
import zlib
from collections.abc import Iterator, Sequence
from itertools import islice, product

PREFIX = "tessera1-"
"""The prefix that says what the text is, and its format."""
MAX_CHARACTERS = 20_000
MAX_PASTED = 10 * MAX_CHARACTERS
MAX_BYTES = 200_000
"""The limit on a ticket's size after decompression."""
CHECKSUM_BYTES = 4

_BEGINNING = re.compile(r"tessera(\d+)-", re.IGNORECASE)
_MARKUP = re.compile(r"\\+[nrt]|</?(?:br|wbr|p|div|span|code|pre)\s*/?>|&#?\w+;|\x1b\[[0-9;]*m", re.IGNORECASE)
"""Escaped line breaks and tabs, HTML tags and entities, and colour codes. Their letters would pass for a ticket's."""
_FOREIGN = re.compile(r"[^A-Za-z0-9_-]")
_OPTION = re.compile(r"-h|--[a-z]+(?:-[a-z]+)*(?:=.*)?|[a-z_]+(?:\.\w+)?=.+|[a-z_]+\.\w+=")
"""An option such as `--name=value`, or a setting such as `section.key=value`."""


def wrapped(packed: bytes) -> str:
    """Return the text of a ticket with this compressed content."""
    return PREFIX + base64.urlsafe_b64encode(_checksum(packed) + packed).decode().rstrip("=")


def unwrapped(text: str) -> bytes:
    """Return the packed content of a ticket that is exactly as `wrapped` has made it. Raises ValueError."""
    packed = _packed(text.removeprefix(PREFIX)) if text.startswith(PREFIX) else b""
    if not packed:
        raise ValueError("characters of a ticket are missing or changed")
    return packed


def version_in(text: str) -> int | None:
    """Return the format version in the first ticket prefix of a text, even if that ticket is truncated."""
    beginning = _BEGINNING.search(next(_readings(text)))
    return int(beginning[1][:9]) if beginning else None


def is_ticket(text: str) -> bool:
    """Whether a text is meant as a ticket, of any version. A setting `key=value` that contains one is not."""
    return version_in(text) is not None and not re.match(r"[\w.]+=.", text)


def packed_tickets(text: str) -> list[bytes]:
    """Return the compressed content of each distinct ticket in a text whose checksum is valid."""
    candidates = (
        _packed(reading[beginning.end() :][:MAX_CHARACTERS])
        for reading in _readings(text)
        for beginning in islice(re.finditer(PREFIX, reading, re.IGNORECASE), 20)
    )
    return list(dict.fromkeys(filter(None, candidates)))


def tickets_in(data: bytes) -> list[str]:
    """Return the complete tickets in the content of a file or a pipe, in their order and in canonical form."""
    text = data.decode(json.detect_encoding(data), "replace")  # PowerShell writes UTF-16
    # Searching the whole text finds tickets that span lines, but only the first few. So search each line, too.
    contents = [packed for part in (text, *text.splitlines()) for packed in packed_tickets(part)]
    return [wrapped(packed) for packed in dict.fromkeys(contents)]


def with_clean_ticket(arguments: Sequence[str]) -> list[str]:
    """Return a command's arguments with the ticket's pieces joined into one, in canonical form if it is valid.

    The shell has split a wrapped ticket into several. Options and settings inside a pasted line become arguments.
    """
    first = next((number for number in range(len(arguments)) if _begins_at(arguments, number)), None)
    if first is None:
        return list(arguments)
    end = first + 1
    # The ticket extends to the next option. Its own short last piece may look like an option: the checksum decides.
    while end < len(arguments) and not (_OPTION.fullmatch(arguments[end]) and _ends_before(arguments, first, end)):
        end += 1
    text = " ".join(arguments[first:end])
    # One quoted argument may hold a whole pasted line: the ticket, and options after it.
    words = text.split()
    first_option = next(
        (number for number, word in enumerate(words) if _OPTION.fullmatch(word.strip("`'\""))), len(words)
    )
    if len(tickets := packed_tickets(" ".join(words[:first_option]))) == 1:
        pasted_options = [word.strip("`'\"") for word in words[first_option:]]
        return [*arguments[:first], wrapped(tickets[0]), *filter(None, pasted_options), *arguments[end:]]
    tickets = packed_tickets(text)
    return [*arguments[:first], wrapped(tickets[0]) if len(tickets) == 1 else text, *arguments[end:]]


def _begins_at(arguments: Sequence[str], number: int) -> bool:
    """Whether a ticket begins in an argument. Even its prefix may be split across arguments."""
    if _OPTION.fullmatch(arguments[number]) or (number and arguments[number - 1] == "--config"):
        return False
    following = "".join(arguments[number + 1 : number + 3])[: len(PREFIX)]
    is_split = version_in(arguments[number] + following) is not None and version_in(following) is None
    return is_split or version_in(arguments[number]) is not None


def _ends_before(arguments: Sequence[str], first: int, end: int) -> bool:
    """Whether the ticket is complete before the argument `end`, or no later argument could complete it."""
    return bool(packed_tickets("".join(arguments[first:end]))) or not packed_tickets("".join(arguments[first:]))


def _readings(text: str) -> Iterator[str]:
    """Yield the base64url characters of a text, once for each way to read its dashes.

    Editors turn one or two hyphens into an en or em dash, so each kind of dash is tried as both.
    """
    text = _MARKUP.sub("", unicodedata.normalize("NFKC", text[:MAX_PASTED]))
    text = re.sub("[\u2010-\u2012\u2212]", "-", text)
    has_dashes = re.search("[\u2013\u2014]", text)
    replacements = product(("-", "--"), ("--", "-")) if has_dashes else [("", "")]
    for en_dash, em_dash in replacements:
        yield _FOREIGN.sub("", text.replace("\u2013", en_dash).replace("\u2014", em_dash))


def _packed(letters: str) -> bytes:
    """Return the content of the ticket with which these letters begin, or nothing. zlib knows where it ends."""
    raw = base64.urlsafe_b64decode(letters + "A" * (-len(letters) % 4))
    reader = zlib.decompressobj()
    try:
        reader.decompress(raw[CHECKSUM_BYTES:], MAX_BYTES)
    except zlib.error:
        return b""
    packed = raw[CHECKSUM_BYTES : len(raw) - len(reader.unused_data)]
    return packed if reader.eof and raw[:CHECKSUM_BYTES] == _checksum(packed) else b""


def _checksum(packed: bytes) -> bytes:
    return hashlib.blake2b(packed, digest_size=CHECKSUM_BYTES).digest()
