"""Knows what WhatsApp on Android writes in the place of a message. Unlike an iPhone, it does not mark such lines.

A phrase counts only where it stands alone, so that a person's own words about a call or a deleted message stay.
"""

from __future__ import annotations

import re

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


def is_notice(text: str) -> bool:
    """Whether a whole message only says that there is none."""
    first = text.partition("\n")[0]  # a hint to call back may follow
    return bool(_DELETED.fullmatch(text) or _OTHER.fullmatch(text) or _MISSED_CALL.fullmatch(first))


def is_poll_or_location(text: str) -> bool:
    """Whether a whole message stands for something that the others saw and may talk about."""
    if text.partition("\n")[0] == "POLL:" or _LOCATION.fullmatch(text):
        return True
    poll = _POLL.fullmatch(text)
    if poll is None:
        return False
    labels = [line.partition(":")[0].strip() for line in poll[2].split("\n") if line]
    capitals = poll[1] + poll[3]
    return capitals == capitals.upper() and len(set(labels)) == 1 and (len(labels) > 1 or poll[3].startswith("OP"))
