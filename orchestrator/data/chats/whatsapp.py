"""Reads the text file of WhatsApp's "Export chat". Its dates and placeholders are in the phone's language.

Android    2/1/26, 10:00 - Mira: Hello
iPhone     [01.02.26, 10:00:07] Mira: Hello
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import date
from itertools import pairwise

from orchestrator.data.chats.dialogues import Message, without_direction_marks

_MARK = "\u200e"
"""An iPhone writes it before every notice and placeholder, in all languages."""
_DATE = (
    r"(?P<date>\d{1,4}(?:[./-] ?\d{1,2}[./-] ?|[年년] ?\d{1,2}[月월] ?|\.?[ /-][^\W\d_]{3,10}\.?[ /-])\d{1,4}"
    r"|[^\W\d_]{3,9}\.? \d\d?, \d{4})"
)
_WORD = r"[^\d\[\]:<>()–-]{0,18}?"
"""What a language has around its numbers, such as `klo`, `г.,` or a word for the time of day."""
_TIME = rf"(?P<hour>\d\d?)(?:[:.]|\s?h\s?)(?P<minute>\d\d)(?P<second>(?:[:.]|\smin\s)\d\d)?(?P<after>{_WORD})"
_DATE_FIRST = rf"{_DATE}(?=\D)(?P<before>{_WORD}){_TIME}"
_TIME_FIRST = rf"(?P<before>[^\W\d_]{{0,2}}\s?){_TIME}\s{_DATE}\.?"
_STAMPS = (
    re.compile(rf"{_DATE_FIRST}\s[-–]\s"),
    re.compile(rf"\[{_DATE_FIRST}\]\s"),
    re.compile(rf"{_TIME_FIRST}\s[-–]\s"),
    re.compile(rf"\[{_TIME_FIRST}\]\s"),
)
_SENDER = re.compile(r'([^:"“”„«»]{1,60}):(?: |$)')
_AFTERNOON = re.compile(r"p\.?\s?m|nachm|abends|tarde|noite|\bCH\b|下午|晚上|午後|오후|ÖS|م", re.IGNORECASE)
_MORNING = re.compile(r"a\.?\s?m|vorm|nachts|上午|凌晨|午前|오전|ÖÖ|ص", re.IGNORECASE)
_ATTACHMENT = re.compile(
    r"<(?=[^<>]*[ \x80-\U0010ffff])[^\W\d][^<>=/]{2,40}>|<\w+: [^<>]+\.\w{2,5}>"
    r"|[A-Z]{3}-\d{8}-WA\d+\.\w* \([^()]+\)|.+\.\w{2,5} \(file attached\)"
    r"|(?:image|video|audio|GIF|Contact card|(?:.+ )?document) omitted|\w+: https://maps\.google\.com/\?q=\S+"
)
_FILE = re.compile(
    r"(?P<name>(?P<stem>[^/\\]+)\.(?i:pdf|docx?|xlsx?|pptx?|od[tsp]|txt|rtf|csv|epub|zip|rar|7z|apk|vcf|ics|gpx|jpe?g|png"
    r"|webp|heic|gif|mp[34]|m4a|aac|opus|ogg|wav|mov|3gp))\s?[(（][^()（）\d]{2,30}[)）]"
)
"""Android's line for a file: its name, and the words for "file attached" in the phone's language."""
_WORDS_FOR_ATTACHED = re.compile(
    r"(?i)[(（].*(attach|angeh|adjunt|joint|anex|allegat|bijge|bifog|vedh|vedl|liit|załącz|прикре|добавлен|ekli|lampir"
    r"|添付|附|첨부|مرفق|מצורף)"
)
_MISSED_CALL = re.compile(
    r"(?i)(Missed (group )?(voice|video) call|Verpasster (Gruppen-?)?(Sprach|Video)anruf"
    r"|Appel (vocal|vidéo)( de groupe)? manqué"
    r"|(Llamada( de voz)?|Videollamada)( grupal)? perdida"
    r"|(Chamada|Ligação) de (voz|vídeo)( em grupo)? (perdida|não atendida)"
    r"|(Chiamata vocale|Videochiamata)( di gruppo)? persa|Gemiste? (spraak|video)(oproep|gesprek)"
    r"|Пропущенный (аудио|видео)звонок|Nieodebrane połączenie (głosowe|wideo)|Cevapsız (sesli|görüntülü) arama"
    r"|Panggilan (suara|video) tak terjawab|Missat (röst|video)samtal|مكالمة (صوتية|فيديو) فائتة"
    r"|未接(语音|視訊|視頻|视频|語音)(通话|通話|来电|來電)|不在着信|부재중 (음성|영상) ?통화)\.?"
)
_NOTICE = re.compile(
    r"(?:This message was deleted|You deleted this message|Waiting for this message|null"
    r"|sticker omitted|POLL:|Diese Nachricht wurde gelöscht|Du hast diese Nachricht gelöscht|Se eliminó este mensaje"
    r"|Eliminaste este mensaje|Ce message a été supprimé|Vous avez supprimé ce message|Mensagem apagada"
    r"|Questo messaggio è stato eliminato|Hai eliminato questo messaggio|Dit bericht is verwijderd"
    r"|Данное сообщение удалено|Вы удалили данное сообщение|Messages and calls are end-to-end encrypted\..*)\.?"
)
_EDITED = re.compile(rf"(?<=\S)\s(?:{_MARK}<[^<>:]+>|<[^\W\d_]+(?: [^\W\d_]+){{1,5}}\.?>)\Z")
_EDITED_WORDS = re.compile(r"edit|bearbeitet|modifi|bewerkt|измен|" + _MARK)
_NAMED_SO = re.compile(r"whatsapp|^_chat\b", re.IGNORECASE)
_LIKE_A_LOG = re.compile(r"[A-Z]+|\S*[._\[]\S*|(?i:info|debug|warn(ing)?|error|note)")
_EXAMINED_LINES = 200


def _stamp(line: str) -> re.Match[str] | None:
    plain = without_direction_marks(line[:120])
    return next((found for pattern in _STAMPS if (found := pattern.match(plain))), None)


def begins_with_stamp(text: str) -> bool:
    """Whether a text begins with the time of a message."""
    return _stamp(text.lstrip()) is not None


def has_messages(beginning: str) -> bool:
    """Whether any line of a text is like a message."""
    stamps = filter(None, map(_stamp, beginning.splitlines()[:_EXAMINED_LINES]))
    return any(_SENDER.match(one.string, one.end()) for one in stamps)


def is_whatsapp(beginning: str, name: str) -> bool:
    """Whether a file is surely an export, and not a log or a diary, whose lines begin with a time as well."""
    if not begins_with_stamp(beginning):
        return False
    stamps = list(filter(None, map(_stamp, beginning.splitlines()[:_EXAMINED_LINES])))
    said = [(found[1], one.string[found.end() :]) for one in stamps if (found := _SENDER.match(one.string, one.end()))]
    if not said:
        return False
    if _NAMED_SO.search(name) or f": {_MARK}" in beginning or any(text == "<Media omitted>" for _, text in said):
        return True
    senders = {sender for sender, _ in said}
    is_exact = all(", " in one[0] and bool(one["second"]) == one[0].startswith("[") for one in stamps)
    is_talk = 1 < len(senders) < len(said) and 2 * len(said) > len(stamps)
    return is_exact and is_talk and not any(map(_LIKE_A_LOG.fullmatch, senders))


def whatsapp_messages(lines: Iterable[str]) -> list[Message]:
    """Return the messages of an export, whose lines come without their ends."""
    messages: list[Message] = []
    moments: list[tuple[str, int]] = []
    held: list[str] = []
    for line in map(str.rstrip, lines):
        if (stamp := _stamp(line)) is not None:
            if held:
                messages.append(_message(held))
            moments.append((stamp["date"], _seconds_of_day(stamp)))
            held = [line]
        elif held:
            held.append(line)
    if held:
        messages.append(_message(held))
    days = _days(list(dict.fromkeys(day for day, _ in moments)))
    times = (days[day] * 86400.0 + seconds if days else None for day, seconds in moments)
    return [replace(message, time=time) for message, time in zip(messages, times, strict=True)]


def _message(lines: Sequence[str]) -> Message:
    stamp = _stamp(lines[0])
    assert stamp is not None
    if (sender := _SENDER.match(stamp.string, stamp.end())) is None:
        return Message()
    name = " ".join(sender[1].lstrip("~").split())
    body = "\n".join([lines[0].split(":", stamp[0].count(":") + 1)[-1], *lines[1:]]).strip()
    if (edited := _EDITED.search(body)) and _EDITED_WORDS.search(edited[0]):
        body = body[: edited.start()]
    first, _, caption = without_direction_marks(body).partition("\n")
    if _NOTICE.fullmatch(first) or _MISSED_CALL.fullmatch(first):
        return Message(name)
    if (file := _FILE.fullmatch(first)) is not None:
        repeats_name = caption.strip() in (file["name"], file["stem"])
        # A sentence may end with a file's name and a remark, too.
        if repeats_name or " " not in file["stem"] or body.startswith(_MARK) or _WORDS_FOR_ATTACHED.search(first):
            return Message(name, "" if repeats_name else caption.strip(), has_attachment=True)
    if _ATTACHMENT.fullmatch(first):
        return Message(name, caption.strip(), has_attachment=True)
    if lines[0].startswith(f"{_MARK}[") and _MARK in body:  # a caption, and the placeholder after it
        return Message(name, without_direction_marks(body.partition(_MARK)[0]).strip(), has_attachment=True)
    return Message(name, "" if body.startswith(_MARK) else without_direction_marks(body).strip())


def _seconds_of_day(stamp: re.Match[str]) -> int:
    words = stamp["before"] + stamp["after"]
    hour = int(stamp["hour"])
    if _AFTERNOON.search(words):
        hour = hour % 12 + 12
    elif _MORNING.search(words):
        hour = hour % 12
    return 3600 * hour + 60 * int(stamp["minute"])


def _days(dates: Sequence[str]) -> dict[str, int]:
    """Return the number of each day; nothing if these are no dates.

    Only pauses are taken from them. So of the possible orders of year, month and day, that with the shortest is good.
    """
    numbers = [[int(part) for part in re.findall(r"\d+", one)] for one in dates]
    readings = []
    for year, month, day in ((2, 1, 0), (2, 0, 1), (0, 1, 2)):
        with suppress(ValueError, IndexError):  # the second: months are written as words
            readings.append([date(2000 + one[year] % 100, one[month], one[day]).toordinal() for one in numbers])
    best = min(readings, key=lambda days: sum(abs(later - one) for one, later in pairwise(days)), default=[])
    return dict(zip(dates, best, strict=False))
