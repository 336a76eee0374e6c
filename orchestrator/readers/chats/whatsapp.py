"""Reads the text file of WhatsApp's "Export chat". Its dates and placeholders are in the phone's language.

An iPhone marks what it writes in the place of a message. Android does not, so its phrases are listed here. A phrase
counts only where it stands alone, so that a person's own words about a call or a deleted message stay.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import date
from functools import cache
from itertools import accumulate, pairwise

from babel import Locale

from orchestrator.data.chats.messenger_signs import NOTICE_MARK, SENDER, stamp_of, without_direction_marks
from orchestrator.readers.chats.dialogues import Message

_AFTERNOON = re.compile(r"p\.?\s?m|nachm|abends|tarde|noite|\bCH\b|下午|晚上|午後|오후|ÖS|م", re.IGNORECASE)
_MORNING = re.compile(r"(?<![a-z])a\.?\s?m|vorm|nachts|上午|凌晨|午前|오전|ÖÖ|ص", re.IGNORECASE)
_ATTACHMENT = re.compile(
    r"<(?=[^<>]*[ \x80-\U0010ffff])[^\W\d][^<>=/]{2,40}>|<\w+: [^<>]+\.\w{2,5}>"
    r"|[A-Z]{3}-\d{8}-WA\d+\.\w* \([^()]+\)|.+\.\w{2,5} \(file attached\)"
    r"|(?:image|video|audio|GIF|Contact card|(?:.+ )?document) omitted|\w+: https://maps\.google\.com/\?q=\S+"
)
_FILE = re.compile(r"(?P<name>(?P<stem>[^/\\]+)\.(?P<ending>\w{1,12}))\s?[(（](?P<remark>[^()（）\d]{2,30})[)）]")
"""Android's line for a file: its name, and the words for "file attached" in the phone's language.

An iPhone marks what it writes in the place of a message. Android does not, so its phrases are listed here. A phrase
counts only where it stands alone, so that a person's own words about a call or a deleted message stay.
"""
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

_MISSED_CALL = re.compile(
    r"(?i)(Missed (group )?(voice|video) call|Verpasster (Gruppen-?)?(Sprach|Video)anruf"
    r"|Appel (vocal|vidéo)( de groupe)? manqué"
    r"|(Llamada( de voz)?|Videollamada)( grupal)? perdida"
    r"|(Chamada|Ligação) de (voz|vídeo)( em grupo)? (perdida|não atendida)"
    r"|(Chiamata vocale|Videochiamata)( di gruppo)? persa|Gemiste? (spraak|video)(oproep|gesprek)"
    r"|Пропущенный (аудио|видео)звонок|Nieodebrane połączenie (głosowe|wideo)|Cevapsız (sesli|görüntülü) arama"
    r"|Panggilan (suara|video) tak terjawab|Missat (röst|video)samtal|مكالمة (صوتية|فيديو) فائتة"
    r"|未接(语音|視訊|視頻|视频|語音)(通话|通話|来电|來電)|不在着信|부재중 (음성|영상) ?통화"
    r"|Zmeškaný (hlasový hovor|videohovor)|Vastaamaton (ääni|video)puhelu|(Mistet|Ubesvaret) (tale|video)opkald"
    r"|(Tapt|Ubesvart) (tale|video)anrop|Nem fogadott (hang|videó?)hívás|Apel (vocal|video) (nepreluat|pierdut|ratat)"
    r"|Propušteni? (glasovni |video ?)poziv|Пропущений (аудіо|відео|голосовий )(дзвінок|виклик)"
    r"|Αναπάντητη (φωνητική κλήση|βιντεοκλήση)|(Trucada de veu|Videotrucada) perduda|Cuộc gọi (thoại|video) (bị )?nhỡ"
    r"|Panggilan (suara|video) (tidak dijawab|terlepas)|שיחת וידאו שלא נענתה|שיחה קולית שלא נענתה"
    r"|(छूटी हुई|मिस्ड) (वॉइस|वीडियो) कॉल|تماس (صوتی|تصویری) (بی.پاسخ|از دست.رفته))\.?"
)
_DELETED = re.compile(
    r"(?i)(This message was deleted( by (an )?admin.{0,60})?|You deleted this message( as admin)?"
    r"|Diese Nachricht wurde gelöscht|Du hast diese Nachricht gelöscht"
    r"|Se eliminó este mensaje|Eliminaste este mensaje|Este mensaje fue eliminado"
    r"|Ce message a été supprimé|Vous avez supprimé ce message"
    r"|Mensagem apagada|Es[st]a mensagem foi (apagada|eliminada)|(Você apagou|Apagou|Eliminou) es[st]a mensagem"
    r"|Questo messaggio è stato eliminato|Hai eliminato questo messaggio"
    r"|Dit bericht is verwijderd|(Je hebt|U hebt|U heeft) dit bericht verwijderd"
    r"|(Данное|Это) сообщение (было )?удалено|Вы удалили (данное|это) сообщение"
    r"|Це повідомлення (було )?видалено|Ви видалили це повідомлення|Това съобщение (е|беше) изтрито"
    r"|Bu mesaj silindi|Bu mesajı sildiniz|Ta wiadomość została usunięta|Usun(ąłeś|ęłaś|ięto) tę wiadomość"
    r"|Tato zpráva byla (odstraněna|smazána)|Tuto zprávu jste (odstranil|smazal)(i|/a|\(a\))"
    r"|Táto správa bola (odstránená|vymazaná)|Túto správu ste (odstránili|vymazali)|Ova (je poruka|poruka je) izbrisana"
    r"|Ezt az üzenetet törölték|Törölted ezt az üzenetet|Acest mesaj a fost șters|A(i|ți) șters acest mesaj"
    r"|Det(ta| här) meddelandet? (har )?(raderats|raderades)|Du raderade det(ta| här) meddelandet?"
    r"|Denne (besked|meddelelse) (blev|er) slettet|Denne meldingen (ble|er) slettet"
    r"|Du slettet? denne meldingen|Du slettede denne (besked|meddelelse)"
    r"|Tämä viesti (on )?poistett(u|iin)|Poistit tämän viestin|Αυτό το μήνυμα διαγράφηκε|Διαγράψατε αυτό το μήνυμα"
    r"|Aquest missatge s.ha (suprimit|esborrat|eliminat)|Pesan ini (telah )?dihapus|Anda (telah )?menghapus pesan ini"
    r"|Mesej ini telah dipadam(kan)?|Tin nhắn này đã (bị|được) xóa|Bạn đã xóa tin nhắn này|ข้อความนี้ถูกลบแล้ว"
    r"|تم حذف هذه الرسالة|(أنت|لقد) حذفت هذه الرسالة|این پیام حذف شد(ه است)?|ה?הודעה ה?זו נמחקה|מחקת את ההודעה הזו"
    r"|यह (मैसेज|संदेश) (डिलीट कर|मिटा|हटा) दिया गया( है| था)?|आपने यह (मैसेज|संदेश) (डिलीट कर|मिटा|हटा) दिया( है)?"
    r"|(此|这条|這則)(消息|信息|訊息)已被?[删刪]除|[你您]已?[删刪]除了?(此|这条|這則)(消息|信息|訊息)"
    r"|このメッセージ(は削除されました|を削除しました)"
    r"|삭제된 메시지입니다|이 메시지(는 삭제되었|를 삭제했)습니다)[.。।]?"
)
_OTHER = re.compile(
    r"(Waiting for this message|null|sticker omitted|Messages and calls are end-to-end encrypted\..*"
    r"|Warte auf diese Nachricht|Esperando (este|el) mensaje|En attente de ce message|Aguardando (esta )?mensagem)\.?"
)
_LOCATION = re.compile(
    r"(?i)live location shared|Live-Standort (wird )?geteilt|ubicación en tiempo real compartida"
    r"|(position|localisation) en direct partagée|localização (em tempo real|atual|em direto) (com)?partilhada"
    r"|posizione in tempo reale condivisa|live.?locatie gedeeld|(canlı|mevcut) konum paylaşıldı"
    r"|lokasi terkini dibagikan|\w+ ?: https://maps\.google\.com/\?q=[-\d.,]+"
)
_POLL = re.compile(r"([^\d\s:]{2,20}) ?:\n.+((?:\n+([^\d\s:]{2,20}) ?: .+ \([^()\d\n]*\d+[^()\d\n]*\))+)")
"""A heading, the question, and for each option a label, its text and its votes."""
_LANGUAGES = (
    "en es pt de fr it nl ru tr id ar hi pl af am az bg bn ca cs da el et fa fi fil ga gu ha he hr hu kk kn lo lt lv "
    "mk ml mr ms nb pa ro sk sl sq sr sr_Latn sv sw ta te th uk ur uz zu en_GB de_AT es_PE ar_SY ar_MA ar_DZ"
)
"""Those of phones that have names for months. The common ones are first, because each takes some time to load."""
_FAR_DAYS = 30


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
    days = _day_numbers(list(dict.fromkeys(day for day, _ in moments)))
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
    if _is_notice(plain):
        return Message(name)
    if _is_poll_or_location(plain):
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


def _is_notice(text: str) -> bool:
    """Whether a whole message only says that there is none."""
    first = text.partition("\n")[0]  # a hint to call back may follow
    return bool(_DELETED.fullmatch(text) or _OTHER.fullmatch(text) or _MISSED_CALL.fullmatch(first))


def _is_poll_or_location(text: str) -> bool:
    """Whether a whole message stands for something that the others saw and may talk about."""
    if text.partition("\n")[0] == "POLL:" or _LOCATION.fullmatch(text):
        return True
    poll = _POLL.fullmatch(text)
    if poll is None:
        return False
    labels = [line.partition(":")[0].strip() for line in poll[2].split("\n") if line]
    capitals = poll[1] + poll[3]
    return capitals == capitals.upper() and len(set(labels)) == 1 and (len(labels) > 1 or poll[3].startswith("OP"))


def _day_numbers(dates: Sequence[str]) -> dict[str, int]:
    """Return the number of each day, given the different dates in the order of a chat.

    Only pauses are taken from them. So of the possible orders of year, month and day, that with the shortest is good.
    """
    numbers = [[int(part) for part in re.findall(r"\d+", written)] for written in dates]
    if all(len(parts) == 3 for parts in numbers):
        readings = [_ordinals(numbers, order) for order in ((2, 1, 0), (2, 0, 1), (0, 1, 2))]
        days = min(filter(None, readings), key=_span, default=[])
    else:
        days = _with_named_months(dates, numbers)
    return dict(zip(dates, days or _of_unknown_calendar(dates, numbers), strict=True))


def _ordinals(numbers: Sequence[Sequence[int]], order: tuple[int, int, int]) -> list[int]:
    """Return nothing unless all are dates with the year, the month and the day in these places."""
    year, month, day = order
    with suppress(ValueError):
        return [date(2000 + parts[year] % 100, parts[month], parts[day]).toordinal() for parts in numbers]
    return []


def _span(days: Sequence[int]) -> int:
    return sum(abs(later - earlier) for earlier, later in pairwise(days))


def _with_named_months(dates: Sequence[str], numbers: Sequence[list[int]]) -> list[int]:
    """Read the dates in the first language that knows all their months; nothing if there is none."""
    if len(dates) < 2 or any(len(parts) != 2 for parts in numbers):
        return []
    words = [_words(written) for written in dates]
    order = (0, 2, 1) if numbers[0][0] > 31 else (1, 2, 0)
    for language in _LANGUAGES.split():
        names = _months(language)
        months = [next((names[word] for word in written if word in names), 0) for written in words]
        days = _ordinals([[*parts, month] for parts, month in zip(numbers, months, strict=True)], order)
        if days:
            return days
    return []


def _words(text: str) -> list[str]:
    return re.findall(r"[^\d\s,/'’-]+", unicodedata.normalize("NFKC", text).casefold().replace(".", ""))


@cache
def _months(language: str) -> dict[str, int]:
    """Return the month that each word stands for. A word in the names of several, such as `de`, stands for none."""
    meanings: dict[str, set[int]] = {}
    for widths in Locale.parse(language).months.values():
        for month, name in (*widths["abbreviated"].items(), *widths["wide"].items()):
            for word in _words(name):
                # Phones shorten names differently, as in `Sep` and `Sept`. Hebrew joins its word for "in" to them.
                for form in (word, word[:3], word[:4], f"ב{word}"):
                    meanings.setdefault(form, set()).add(month)
    return {word: min(months) for word, months in meanings.items() if len(months) == 1}


def _of_unknown_calendar(dates: Sequence[str], numbers: Sequence[list[int]]) -> list[int]:
    """Count a date as the next day if only the number of its day has grown by one, and else as a much later one."""
    steps = []
    for (earlier, before), (later, after) in pairwise(zip(dates, numbers, strict=True)):
        day = -1 if before[0] > 31 else 0
        expected = list(before)
        expected[day] += 1
        steps.append(1 if after == expected and _words(earlier) == _words(later) else _FAR_DAYS)
    return list(accumulate(steps, initial=0))[: len(dates)]
