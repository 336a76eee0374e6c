"""Tells from the beginning of a text, in UTF-8, whether it has rows, records or a chat.

Names often do not say it: Spark writes `part-00000`, Reddit's dumps are `RC_2020-01.zst`, and Excel saves a table as
`Unicode text.txt`. Read as plain text, they would teach a model their markup without an error. `data.format` overrules
all that is recognised here.
"""

from __future__ import annotations

import csv
import io
import json
import re
from contextlib import suppress
from itertools import islice
from typing import Any

from orchestrator.data.chats.messenger_signs import has_messages, is_whatsapp, messenger_of, names_person
from orchestrator.data.errors import DataError
from orchestrator.data.rows.printed_values import parsed_list
from orchestrator.data.rows.rows import USUAL_FIELDS, has_document

LONGEST_TOKEN = 32
"""A number, word or escape of JSON that ends this near the end of what has been read may be incomplete."""
_BEGINS_LIKE_ROWS = re.compile(rb"""\s*(\[\s*)?\{\s*["']""")
_BEGINS_LIKE_JSON = re.compile(_BEGINS_LIKE_ROWS.pattern + rb'|\s*\[\s*"')
_DECODER = json.JSONDecoder()

SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
HEADER_LINES = 30
"""Lines in which the header is searched."""
# A first line whose first separator comes early and has no space after it: `id,text`, but not `Well, then`.
_LIKE_NAMES = re.compile(rb"(?=[^,;\t|\r\n]{0,60}+[,;\t|][^ ])([^\r\n]{3,1024}+)[\r\n]")
_COLUMN_NAME = re.compile(r"([\w.#:()-]{1,40}( [\w.#:()-]{1,20}){0,3})?")

# The line that begins a message of a mailbox: `From mira@example.org Sun Feb  1 10:00:07 2026`.
ENVELOPE = re.compile(rb"From [^\n]{1,200} (Mon|Tue|Wed|Thu|Fri|Sat|Sun) \w{3} +\d+ \d\d:\d\d[^\n]{5,24}\n")
_MAILBOX = re.compile(ENVELOPE.pattern + rb"[\w-]+: ")
_PATCH = re.compile(rb"From [0-9a-f]{40,64} Mon Sep 17 00:00:00 2001")
"""`git format-patch` writes this envelope. Among source code, a patch is a text like the others."""
# The line that begins an article of wikiextractor: `<doc id="12" url="..." title="Anarchism">`.
ARTICLE = re.compile(rb'<doc id="[^"\n]*" [^\n]*title="[^\n]*">\r?\n')
# The beginning of a table of Stack Exchange's dump: `<?xml ...?> <posts> <row Id="`.
_TABLE = re.compile(
    rb'<\?xml[^>]*>\s*(?:<!--.*?-->\s*)?<(posts|comments|badges|posthistory|postlinks|tags|users|votes)>\s*<row Id="',
    re.DOTALL,
)

_FIRST_MESSAGE = re.compile(r'"messages"\s*:\s*\[\s*(?=\{)')
_FIRST_ELEMENT = re.compile(r"\s*\[\s*(?=\{)")
_TELEGRAM_ACCOUNT = re.compile(r'\s*\{\s*"about"\s*:\s*"[^"]*Telegram')
"""The export of a whole account has its contacts first."""
_TELEGRAM_JSON = "Telegram's export as a web page: export the chat again in the format JSON"
_DISCORD_JSON = "an export of DiscordChatExporter that is not read: export the channel again in the format JSON"
_CHATGPT_JSON = "ChatGPT's export as a web page: name conversations.json"
_OTHER_FORMS = {
    r'(?s)\s*<!DOCTYPE html>.{0,300}<title>Exported Data</title>.*class="page_wrap"': _TELEGRAM_JSON,
    r"(?s)\s*<html>.{0,300}<title>ChatGPT Data Export</title>": _CHATGPT_JSON,
    r"(?si)\s*<!DOCTYPE html>.*\.preamble__guild-icon|={40,}\s+Guild: |AuthorID,Author,Date,Content,": _DISCORD_JSON,
}

OWN = "Tessera's own"
OWN_BEGINNING = re.compile(rb"\s*tessera1-[\w-]{40}|Tokenising .*, once on this machine|Training data: [\d,]+ \w+, \d")
"""Matches the beginning of a ticket, which is a secret, or of what a run has printed. Such files are left out."""


def begins_with_row(beginning: bytes, field: str) -> bool:
    """Whether a file in UTF-8 begins with a row that has a document, or with several objects, one to a line."""
    first, rest = _first_object(beginning)
    return first is not None and (has_document(first, field) or bool(re.match(r"\s*\n\s*\{", rest)))


def begins_like_json(beginning: bytes, is_whole: bool) -> bool:
    """Whether a file in UTF-8 begins as JSON with objects or texts, or as dictionaries that Python has printed."""
    if not _BEGINS_LIKE_JSON.match(beginning):
        return False
    text = beginning.decode("utf-8", "replace").strip()
    try:
        end = _DECODER.raw_decode(text)[1]
    except json.JSONDecodeError as error:
        printed = parsed_list(f"[{text.splitlines()[0]}]")
        return isinstance(printed, list) or (not is_whole and may_go_on(error))
    except ValueError, RecursionError:
        return True
    return text[end:].lstrip()[:1] in ("", "{", "[", ",")


def _first_object(beginning: bytes) -> tuple[dict[str, Any] | None, str]:
    """Return the object with which a file, or its array, begins, and the text after it."""
    if match := _BEGINS_LIKE_ROWS.match(beginning):
        text = beginning[match.end(1) if match[1] else 0 :].decode("utf-8", "replace").lstrip()
        with suppress(ValueError, RecursionError):
            first, end = _DECODER.raw_decode(text)
            return first, text[end:]
    return None, ""


def may_go_on(error: json.JSONDecodeError) -> bool:
    """Whether more text could fix the error."""
    return error.msg.startswith("Unterminated string") or error.pos > len(error.doc) - LONGEST_TOKEN


def begins_like_table(beginning: bytes, field: str) -> bool:
    """Whether a file in UTF-8 begins with names of columns, one of them for text, and with rows that fit them."""
    if not (match := _LIKE_NAMES.match(beginning)):
        return False
    first = match[1].decode("utf-8", "replace")
    for separator in SEPARATORS:
        names = [name.strip('"') for name in first.split(separator)]
        if len(names) < 2 or not all(map(_COLUMN_NAME.fullmatch, names)) or sum(map(bool, names)) < 2:
            continue
        if any(has_document(names, name) for name in (field, *USUAL_FIELDS)):
            text = io.StringIO(beginning.decode("utf-8", "replace"), newline="")
            rows = list(islice(filter(None, csv.reader(text, delimiter=separator)), 1, HEADER_LINES))
            return 2 * sum(len(cells) >= len(names) for cells in rows) > len(rows)
    return False


def is_mailbox(beginning: bytes, name: str) -> bool:
    """Whether a file is in the mbox format. Its name is in lower case."""
    return bool(_MAILBOX.match(beginning)) and (name.endswith(".mbox") or not _PATCH.match(beginning))


def has_articles(beginning: bytes) -> bool:
    """Whether wikiextractor has written a file, without `--json`."""
    return bool(ARTICLE.match(beginning))


def stack_exchange_table(beginning: bytes, name: str) -> str:
    """Return which table of Stack Exchange's dump a file is, such as `posts`; nothing if it is none."""
    match = _TABLE.match(beginning)
    table = match[1].decode() if match else ""
    return table if name.endswith(f"{table}.xml") else ""


def is_messenger_json(beginning: bytes, field: str) -> bool:
    """Whether a file of JSON is the export of a messenger, and `field` names nothing else in it."""
    if field not in ("", "text", "messages") and not names_person(field):
        return False
    text = beginning.decode("utf-8", "replace")
    if _TELEGRAM_ACCOUNT.match(text):
        return True
    match = _FIRST_MESSAGE.search(text) or (_FIRST_ELEMENT.match(text) if names_person(field) else None)
    if match is None or re.search(r'"text"\s*:', text[: match.start()]):
        return False
    # An object that also has a `text` is a row, and its messages are only beside that.
    with suppress(ValueError, RecursionError):
        first, _ = json.JSONDecoder().raw_decode(text.lstrip("[ \t\r\n"))
        if match.re is _FIRST_MESSAGE and isinstance(first, dict) and "text" in first:
            return False
    with suppress(ValueError, RecursionError):
        return bool(messenger_of(json.JSONDecoder().raw_decode(text, match.end())[0]))
    return False


def is_whatsapp_text(beginning: bytes, field: str, name: str) -> bool:
    """Whether a text is the export of WhatsApp. If `data.field` names a person, one line like a message suffices."""
    text = beginning.decode("utf-8", "replace")
    return has_messages(text) if names_person(field) else is_whatsapp(text, name)


def check_form(beginning: bytes, field: str, path: str) -> None:
    """Raise DataError for an export whose program also writes a form that can be read."""
    if field == "text" or names_person(field):
        for pattern, advice in _OTHER_FORMS.items():
            if re.match(pattern.encode(), beginning):
                raise DataError(f"{path} is {advice}, or leave it out.")
