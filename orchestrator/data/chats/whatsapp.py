"""Reads the text file of WhatsApp's "Export chat". Its dates and placeholders are in the phone's language."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

from orchestrator.data.chats.dates import day_numbers
from orchestrator.data.chats.dialogues import Message
from orchestrator.data.chats.messenger_signs import NOTICE_MARK, SENDER, stamp_of, without_direction_marks
from orchestrator.data.chats.whatsapp_notices import is_notice, is_poll_or_location

_AFTERNOON = re.compile(r"p\.?\s?m|nachm|abends|tarde|noite|\bCH\b|下午|晚上|午後|오후|ÖS|م", re.IGNORECASE)
_MORNING = re.compile(r"(?<![a-z])a\.?\s?m|vorm|nachts|上午|凌晨|午前|오전|ÖÖ|ص", re.IGNORECASE)
_ATTACHMENT = re.compile(
    r"<(?=[^<>]*[ \x80-\U0010ffff])[^\W\d][^<>=/]{2,40}>|<\w+: [^<>]+\.\w{2,5}>"
    r"|[A-Z]{3}-\d{8}-WA\d+\.\w* \([^()]+\)|.+\.\w{2,5} \(file attached\)"
    r"|(?:image|video|audio|GIF|Contact card|(?:.+ )?document) omitted|\w+: https://maps\.google\.com/\?q=\S+"
)
_FILE = re.compile(r"(?P<name>(?P<stem>[^/\\]+)\.(?P<ending>\w{1,12}))\s?[(（](?P<remark>[^()（）\d]{2,30})[)）]")
"""Android's line for a file: its name, and the words for "file attached" in the phone's language."""
_USUAL_ENDING = re.compile(
    r"(?i)pdf|docx?|xlsx?|pptx?|od[tsp]|txt|rtf|csv|epub|zip|rar|7z|apk|vcf|ics|gpx|jpe?g|png|webp|heic|gif|mp[34]|m4a"
    r"|aac|opus|ogg|wav|mov|3gp"
)
_OWN_STEM = re.compile(r"[A-Z]{3}-\d{8}-WA\d+")
_WORDS_FOR_FILE = re.compile(
    r"(?i)\bfil|datei|archivo|fich|arquivo|bestand|tiedosto|plik|файл|dosya|soubor|súbor|fájl|fișier|fitxer|berkas|tệp"
    r"|αρχείο|ファイル|文件|檔案|附件|파일|ملف|קובץ"
)
_WORDS_FOR_ATTACHED = re.compile(
    r"(?i)attach|angeh|adjunt|joint|anex|allegat|bijge|bifog|vedh|vedl|liit|załącz|прикре|добавлен|ekli|lampir"
    r"|p[řr]ilo[žz]|csatol|atașat|додано|вкладен|đính|συν[ηά]|添付|附|첨부|مرفق|מצורף"
)
_EDITED = re.compile(rf"(?<=\S)\s(?:{NOTICE_MARK}<[^<>:]+>|<[^\W\d_]+(?: [^\W\d_]+){{1,5}}\.?>)\Z")
_EDITED_WORDS = re.compile(r"edit|bearbeitet|modifi|bewerkt|измен|" + NOTICE_MARK)


def whatsapp_messages(lines: Iterable[str]) -> list[Message]:
    """Return the messages of an export, whose lines come without their ends."""
    moments: list[tuple[str, int]] = []
    written: list[tuple[str, str, bool]] = []
    for stamp, held in _entries(lines):
        moments.append((stamp["date"], _seconds_of_day(stamp)))
        written.append(_parts(stamp, held))
    # The phone's own pictures and recordings show its words for "file attached", whatever its language.
    files = (_FILE.fullmatch(without_direction_marks(body).partition("\n")[0]) for _, body, _ in written)
    remarks = {file["remark"] for file in files if file and _OWN_STEM.fullmatch(file["stem"])}
    days = day_numbers(list(dict.fromkeys(day for day, _ in moments)))
    return [
        replace(_message(name, body, remarks, is_marked=is_marked), time=days[day] * 86400.0 + seconds)
        for (name, body, is_marked), (day, seconds) in zip(written, moments, strict=True)
    ]


def _entries(lines: Iterable[str]) -> Iterator[tuple[re.Match[str], list[str]]]:
    """Yield the stamp and the lines of each message."""
    current: re.Match[str] | None = None
    held: list[str] = []
    for line in map(str.rstrip, lines):
        stamp = stamp_of(line)
        # A person's list of appointments may have weekdays before its dates, where the export has none.
        if stamp is None or (current is not None and _has_weekday(stamp) and not _has_weekday(current)):
            held.append(line)
            continue
        if current is not None:
            yield current, held
        current = stamp
        held = [line]
    if current is not None:
        yield current, held


def _has_weekday(stamp: re.Match[str]) -> bool:
    return bool(stamp.groupdict().get("weekday"))


def _parts(stamp: re.Match[str], lines: Sequence[str]) -> tuple[str, str, bool]:
    """Return the sender, the text, and whether an iPhone has marked the line as one with an attachment."""
    if (sender := SENDER.match(stamp.string, stamp.end())) is None:
        return "", "", False
    body = "\n".join([lines[0].split(":", stamp[0].count(":") + 1)[-1], *lines[1:]]).strip()
    return " ".join(sender[1].lstrip("~").split()), body, lines[0].startswith(f"{NOTICE_MARK}[")


def _message(name: str, body: str, remarks: set[str], *, is_marked: bool) -> Message:
    if (edited := _EDITED.search(body)) and _EDITED_WORDS.search(edited[0]):
        body = body[: edited.start()]
    plain = without_direction_marks(body)
    if is_notice(plain):
        return Message(name)
    if is_poll_or_location(plain):
        return Message(name, has_attachment=True)
    first, _, caption = plain.partition("\n")
    if (file := _FILE.fullmatch(first)) is not None:
        repeats_name = caption.strip() in (file["name"], file["stem"])
        if repeats_name or body.startswith(NOTICE_MARK) or file["remark"] in remarks or _is_attached(file):
            return Message(name, "" if repeats_name else caption.strip(), has_attachment=True)
    if _ATTACHMENT.fullmatch(first):
        return Message(name, caption.strip(), has_attachment=True)
    if is_marked and NOTICE_MARK in body:  # a caption, and the placeholder after it
        return Message(name, without_direction_marks(body.partition(NOTICE_MARK)[0]).strip(), has_attachment=True)
    return Message(name, "" if body.startswith(NOTICE_MARK) else without_direction_marks(body).strip())


def _is_attached(file: re.Match[str]) -> bool:
    """A sentence may end with the name of a file or a web site and a remark, too. So an unusual ending proves less."""
    says_attached = bool(_WORDS_FOR_ATTACHED.search(file["remark"]))
    if _USUAL_ENDING.fullmatch(file["ending"]):
        return says_attached or " " not in file["stem"]
    return says_attached and bool(_WORDS_FOR_FILE.search(file["remark"]))


def _seconds_of_day(stamp: re.Match[str]) -> int:
    words = stamp["before"] + stamp["after"]
    hour = int(stamp["hour"])
    if _AFTERNOON.search(words):
        hour = hour % 12 + 12
    elif _MORNING.search(words):
        hour = hour % 12
    return 3600 * hour + 60 * int(stamp["minute"])
