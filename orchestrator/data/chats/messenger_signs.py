"""Recognises the exports of messengers without reading them: by a message of JSON, or by WhatsApp's time stamps.

Android    2/1/26, 10:00 - Mira: Hello
iPhone     [01.02.26, 10:00:07] Mira: Hello

The readers of files use this to choose a format, and an extension reads the chats. A *stamp* is the date and time with
which a message's line begins. Its form depends on the phone's language. With `data.field=from:NAME`, the messages of
that person become the answers that the model learns.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

ANSWERS_FROM = "from:"
"""The prefix of a `data.field` that names the person, or several with commas between them."""
_DIRECTION_MARKS = re.compile("[\u200e\u200f\u202a-\u202e\u2066-\u2069]")
NOTICE_MARK = "\u200e"
"""An iPhone writes it before every notice and placeholder, in all languages."""
_NAME = r"[^\W\d_][^\d\s\[\]:<>()/,–-]{0,13}"
"""The name of a month or a weekday, with the dots and vowel signs that it may have."""
# Dates such as `2/1/26`, `2026-02-01`, `2026年2月1日`, `1 Feb 2026` and `Feb 1, 2026`.
_DATE = (
    r"(?P<date>\d{1,4}(?:[./-] ?\d{1,2}[./-] ?|[年년] ?\d{1,2}[月월] ?"
    rf"|\.?[ /-]{_NAME}(?: {_NAME}){{0,2}}(?: \d\d?,|,)?[ /-])\d{{1,4}}|{_NAME} \d\d?,? \d{{4}})"
    rf"(?:[日일.]? ?[(（]{_NAME}[)）])?"
)
_WORD = r"[^\d\[\]:<>()–-]{0,18}?"
"""What a language has around its numbers, such as `klo`, `г.,` or a word for the time of day."""
# Times such as `10:00`, `10.00.07`, `10 h 00` and `9:05 PM`.
_TIME = rf"(?P<hour>\d\d?)(?:[:.]|\s?h\s?)(?P<minute>\d\d)(?P<second>(?:[:.]|\smin\s)\d\d)?(?P<after>{_WORD})"
_DATE_FIRST = rf"(?P<weekday>{_NAME},? )??{_DATE}(?=\D)(?P<before>{_WORD}){_TIME}"
_TIME_FIRST = rf"(?P<before>[^\W\d_]{{0,2}}\s?){_TIME}\s{_DATE}\.?"
# Android ends a stamp with a dash, and an iPhone puts it in brackets. Either may have the date or the time first.
_STAMPS = (
    re.compile(rf"{_DATE_FIRST}\s[-–]\s"),
    re.compile(rf"\[{_DATE_FIRST}\]\s"),
    re.compile(rf"{_TIME_FIRST}\s[-–]\s"),
    re.compile(rf"\[{_TIME_FIRST}\]\s"),
)
SENDER = re.compile(r'([^:"“”„«»]{1,60}):(?: |$)')
_NAMED_SO = re.compile(r"whatsapp|^_chat\b", re.IGNORECASE)
# What a log has in the place of a sender: `INFO`, `app.main`, `sshd[12]`.
_LIKE_A_LOG = re.compile(r"[A-Z]+|\S*[._\[]\S*|(?i:info|debug|warn(ing)?|error|note)")
_EXAMINED_LINES = 200


def names_person(field: str) -> bool:
    """Whether a `data.field` says whose messages are the answers."""
    return field.startswith(ANSWERS_FROM)


def messenger_of(message: object) -> str:
    """Return the name of the program whose export has such messages, or nothing."""
    if not isinstance(message, Mapping):
        return ""
    if "role" in message or ("from" in message and ("value" in message or "content" in message)):  # a turn
        return ""
    if "text" in message and not message.keys().isdisjoint(("from", "actor", "date_unixtime")):
        return "Telegram"
    if "content" in message and isinstance(author := message.get("author"), Mapping) and "role" not in author:
        return "Discord"
    return "Messenger" if "sender_name" in message or "senderName" in message else ""


def without_direction_marks(text: str) -> str:
    """Return a text without the invisible characters that messengers put around names and numbers."""
    return text if text.isascii() else _DIRECTION_MARKS.sub("", text)


def stamp_of(line: str) -> re.Match[str] | None:
    """Return the date and time with which a line of WhatsApp begins; None if it continues a message."""
    plain = without_direction_marks(line[:120])
    return next((stamp for pattern in _STAMPS if (stamp := pattern.match(plain))), None)


def begins_with_stamp(text: str) -> bool:
    """Whether a text begins with the time of a message."""
    return stamp_of(text.lstrip()) is not None


def has_messages(beginning: str) -> bool:
    """Whether any line of a text is like a message."""
    stamps = filter(None, map(stamp_of, beginning.splitlines()[:_EXAMINED_LINES]))
    return any(SENDER.match(stamp.string, stamp.end()) for stamp in stamps)


def is_whatsapp(beginning: str, name: str) -> bool:
    """Whether a file is surely an export, and not a log or a diary, whose lines begin with a time as well."""
    if not begins_with_stamp(beginning):
        return False
    stamps = list(filter(None, map(stamp_of, beginning.splitlines()[:_EXAMINED_LINES])))
    messages = [
        (sender[1], stamp.string[sender.end() :])
        for stamp in stamps
        if (sender := SENDER.match(stamp.string, stamp.end()))
    ]
    if not messages:
        return False
    if (
        _NAMED_SO.search(name)
        or f": {NOTICE_MARK}" in beginning
        or any(text == "<Media omitted>" for _, text in messages)
    ):
        return True
    # Without such a sure sign, require WhatsApp's exact stamps (seconds if and only if in brackets), and a dialogue:
    # several senders, one of whom writes again, and a sender after most stamps.
    senders = {sender for sender, _ in messages}
    is_exact = all(", " in stamp[0] and bool(stamp["second"]) == stamp[0].startswith("[") for stamp in stamps)
    is_talk = 1 < len(senders) < len(messages) and 2 * len(messages) > len(stamps)
    return is_exact and is_talk and not any(map(_LIKE_A_LOG.fullmatch, senders))
