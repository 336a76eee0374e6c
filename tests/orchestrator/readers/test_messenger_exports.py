"""In the export of a messenger, the messages of the person whom the user names are the answers."""

from __future__ import annotations

import itertools
import json
import sys

import pytest

from orchestrator.config.loading import load
from orchestrator.data.formats import json_rows
from orchestrator.data.formats.export_files import exports_in
from orchestrator.readers.chats import dialogues
from tests.orchestrator.data.corpus.exports import telegram
from tests.orchestrator.data.corpus.reading import read, refusal, write, zipped

MIRA = "from:Mira"
TALK = [("Jo", "Beans?"), ("Mira", "In May.")]
LEARNED = [["Beans?", "⟦In May.⟧"]]
ANDROID = """\
2/1/26, 9:59 - Messages and calls are end-to-end encrypted. No one outside of this chat can read them.
2/1/26, 10:00 - Jo: Hello
2/1/26, 10:00 - Jo: When: beans?
2/1/26, 10:00 - Mira: <Media omitted>
2/1/26, 10:01 - Mira: This message was deleted
2/1/26, 10:01 - Jo changed the group name to "Beds: 2026"
2/1/26, 10:02 - Mira: In May.

Not earlier <3 <This message was edited>
2/1/26, 10:03 - +49 170 1234567: IMG-20260201-WA0001.jpg (file attached)
What is this?
2/1/26, 10:04 - Mira: A bean.
"""
IPHONE = """\
[01.02.26, 09:59:00] Garten: \u200eNachrichten und Anrufe sind Ende-zu-Ende-verschlüsselt.\r
[01.02.26, 10:00:00] ~\u202fJo: Hello\r
[01.02.26, 10:00:09] ~\u202fJo: When: beans?\r
\u200e[01.02.26, 10:00:30] Mira: \u200eBild weggelassen\r
[01.02.26, 10:01:00] Mira: \u200eDu hast diese Nachricht gelöscht.\r
[01.02.26, 10:02:00] Mira: In May.\n\nNot earlier <3 \u200e<Diese Nachricht wurde bearbeitet.>\r
\u200e[01.02.26, 10:03:00] \u202a+49 170 1234567\u202c: What is this? \u200e<Anhang: 00000012-PHOTO.jpg>\r
[01.02.26, 10:04:00] Mira: A bean.\r
"""


@pytest.fixture
def learned(tmp_path):
    return lambda content, field=MIRA, name="result.json": read(write(tmp_path / name, content), field)[0]


@pytest.mark.parametrize(
    "content",
    [ANDROID, ANDROID.replace("\n", " \n"), IPHONE, zipped({"_chat.txt": IPHONE, "00000012-PHOTO.jpg": b"\xff"})],
    ids=range(4),
)
def test_whatsapps_times_notices_and_placeholders_are_not_learned(tmp_path, content):
    path = write(tmp_path / ("a.zip" if isinstance(content, bytes) else "a.txt"), content)
    documents, said = read(path, MIRA)
    assert documents == [["Hello\nWhen: beans?", "⟦In May.\n\nNot earlier <3⟧"]]
    assert "messages about a picture or file (1," in said and "Other people's messages are in" in said
    documents, said = read(path)
    assert documents == [
        "Jo: Hello\nJo: When: beans?\nMira: In May.\n\nNot earlier <3\n+49 170 1234567: What is this?\nMira: A bean.\n"
    ]
    assert "set data.field=from:NAME" in said and "notices and placeholders" in said


@pytest.mark.parametrize(
    "stamp",
    [
        "1/{day}/26, {twelve}:00\u202f{half}M - ",
        "{day}/01/2026 {hour}:00 - ",
        "{day}/1/26, {twelve}:00 {half}. m. - ",
        "[{day}.1.2026 klo {hour}.00.07] ",
        "[2026-01-{day}, {twelve}:00:07 {half}M] ",
        "2026/1/{day} {chinese}{twelve}:00 - ",
        "[{hour}:00, {day}/01/2026] ",
    ],
)
def test_a_pause_begins_a_new_conversation_in_every_way_to_write_a_time(learned, stamp):
    said = [(11, 11, "Jo: Beans?"), (11, 13, "Mira: May."), (11, 13, "Jo: Peas?"), (12, 9, "Mira: March.")]
    said += [(12, 21, "Jo: Kale?"), (12, 21, "Mira: June."), (12, 22, "Jo: Bye"), (14, 9, "Mira: Hello")]
    lines = (
        stamp.format(day=day, hour=hour, twelve=hour % 12, half="AP"[hour > 12], chinese=("上午", "下午")[hour > 12])
        + text
        for day, hour, text in said
    )
    expected = [["Beans?", "⟦May.⟧", "Peas?", "⟦March.⟧"], ["Kale?", "⟦June.⟧"]]
    assert learned("\n".join(lines), name="a.txt") == expected


@pytest.mark.parametrize(
    "text",
    [
        "2026-02-01 10:00:00 - INFO: up\n2026-02-01 10:00:01 - ERROR: down\n2026-02-01 10:00:02 - INFO: up\n",
        "[01/02/26, 10:00:00] INFO: up\n[01/02/26, 10:00:01] ERROR: down\n[01/02/26, 10:00:02] INFO: up\n",
        "2/1/26, 10:00 - Sowed beans.\n2/2/26, 11:00 - Weather: rain\n",
    ],
)
def test_logs_and_diaries_stay_as_they_are(learned, text):
    assert learned(text, "text", "a.txt") == [text]


def test_one_line_of_whatsapp_is_recognised_and_a_setting_keeps_the_file_as_it_is(tmp_path):
    path = write(tmp_path / "a.txt", "2/1/26, 10:00 - Mira: <Media omitted>\n2/1/26, 10:01 - Mira: Hi\n")
    assert read(path)[0] == ["Mira: Hi\n"] and read(path, format="text")[0] == [path.read_text()]


def test_telegrams_parts_notices_forwards_and_replies(learned):
    chat = telegram(
        ("Jo", "", {"type": "service", "action": "create_group"}),
        ("Mira", "Good morning"),
        ("Jo", ["Where are ", {"type": "bold", "text": "beans"}, "?"]),
        ("Anton", "It rains."),
        ("Mira", "In bed 2.", {"reply_to_message_id": 3}),
        ("Mira", "Win a prize", {"forwarded_from": "News"}),
        ("Mira", "", {"file": "(File not included.)", "media_type": "sticker"}),
        ("Mira", "Take a hat.", {"reply_to_message_id": 4}),
        ("Jo", "This?", {"photo": "photos/1.jpg"}),
        ("Mira", "A bean."),
    )
    expected = [["Where are beans?", "⟦In bed 2.⟧"], ["It rains.", "⟦Take a hat.⟧"]]
    assert learned(chat) == learned(chat, "from: mira ") == learned(chat, "from:Nobody,user4") == expected


def test_the_export_of_an_account_is_read_chat_by_chat_whatever_its_size(learned, monkeypatch):
    monkeypatch.setattr(json_rows, "MAX_ROW_BYTES", 400)
    monkeypatch.setattr(json_rows, "BLOCK_BYTES", 100)
    monkeypatch.setattr(dialogues, "MAX_CHARACTERS", 20)
    chats = [telegram(*TALK * 9), telegram(("Jo", "Unanswered")), telegram(("Mira", "A note"), *TALK)]
    account = {
        "about": "Here is the data of your Telegram account.",
        "contacts": {"list": []},
        "chats": {"list": chats},
    }
    assert learned(account) == LEARNED * 10


def test_discords_messages_are_found_by_either_name(learned):
    def message(name, content, kind="Default"):
        author = {"id": "1", "name": f"{name.lower()}_7", "nickname": name, "isBot": False}
        return {"id": content, "type": kind, "content": content, "author": author, "attachments": [], "embeds": []}

    messages = [message("Jo", "<@12> Beans?"), message("Mira", "Pinned a message.", "ChannelPinnedMessage")]
    messages.append(message("Mira", "In May <:bean:34>", "Reply"))
    export = {"guild": {"name": "Garden"}, "channel": {"name": "beds"}, "messages": messages, "messageCount": 3}
    assert learned(export) == learned(export, "from:mira_7") == learned(messages) == [["Beans?", "⟦In May :bean:⟧"]]


def test_messenger_has_the_newest_first_and_its_own_encoding(learned):
    said = [("Jörg", "Reacted 👍 to your message"), ("Jörg", "Im März."), ("Mira", "Erbsen?")]
    messages = [
        {
            "sender_name": who.encode().decode("latin-1"),
            "timestamp_ms": 9000 - at,
            "content": text.encode().decode("latin-1"),
        }
        for at, (who, text) in enumerate(said)
    ]
    assert learned({"participants": [], "messages": messages}, "from:Jörg") == [["Erbsen?", "⟦Im März.⟧"]]


def test_without_the_right_name_the_advice_is_a_setting_that_works(tmp_path):
    messages = [{"from": "Jo", "text": "Beans?"}, *[{"from": "Dr. Mira Lind", "text": one} for one in ("In", "May.")]]
    path = write(tmp_path / "result.json", {"messages": messages})
    advice = "data.field='from:Dr. Mira Lind'."
    assert (
        refusal(path) == f"is a chat between people (Dr. Mira Lind, Jo); name whose messages are the answers: {advice}"
    )
    assert refusal(path, MIRA).endswith(f"(it has: Dr. Mira Lind, Jo); name one of these, as in {advice}")
    assert "no message of Jo that answers" in refusal(path, "from:Jo")
    field = load(None, ["data.field=from:Dr. Mira Lind"]).data.field
    assert read(path, field)[0] == [["Beans?", "⟦In\nMay.⟧"]]


def test_a_folder_may_have_chats_without_that_person_their_files_and_other_conversations(tmp_path):
    write(tmp_path / "one" / "result.json", telegram(*TALK))
    write(tmp_path / "one" / "files" / "plan.txt", "Sent along")
    write(tmp_path / "two.json", telegram(("Jo", "Hi"), ("Anton", "Hello")))
    write(tmp_path / "written.jsonl", {"prompt": "Beans?", "completion": "In May."})
    documents, said = read(tmp_path, MIRA)
    assert documents == LEARNED * 2 and "two.json (without answers of that person)" in said and "plan.txt" in said


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("messages.html", '<!DOCTYPE html>\n<title>Exported Data</title><div class="page_wrap">', "the format JSON"),
        ("beds.csv", "AuthorID,Author,Date,Content,Attachments,Reactions\n", "the format JSON"),
        ("beds.txt", f"{'=' * 62}\nGuild: Garden\n", "the format JSON"),
        ("notes.txt", "Mira: Hello\n", "is no export of WhatsApp"),
        ("cut.json", json.dumps(telegram(*TALK))[:-9], "is not valid JSON"),
        ("odd.json", {"messages": [{"from": "Jo", "text": "Hi"}, 3]}, "element 2 is not as Telegram writes a message"),
    ],
)
def test_a_form_that_is_not_read_is_named(tmp_path, name, content, says):
    assert says in refusal(write(tmp_path / name, content), MIRA)


@pytest.mark.parametrize(
    "stamp",
    [
        "2025-03-28 09 h 20 - ",
        "[2025-03-28, 09 h 20 min 07 s] ",
        "28.03.25 г., 9:20 ч. - ",
        "09:20, 28/03/2025 - ",
        "[09:20:07 28/3/25] ",
        "2025. 3. 28. 오전 9:20 - ",
        "2025年3月28日 上午9:20 - ",
        "28/3/25, 9:20 पूर्वाह्न - ",
        "٢٨\u200f/٣\u200f/٢٠٢٥، ٩:٢٠ ص - ",
        "28 Mar 2025, 09:20 - ",
        "28/03/2025 9:20 da manhã - ",
    ],
)
def test_a_stamp_is_known_by_its_shape(learned, stamp):
    chat = f"{stamp}Jo: Beans?\n{stamp}Mira: In May.\n"
    assert learned(chat, name="a.txt") == learned(zipped({"_chat.txt": chat}), name="a.zip") == LEARNED


@pytest.mark.parametrize(
    "placeholder",
    [
        "Plan.pdf (Datei angehängt)",
        "Mein Plan 2.pdf (Datei angehängt)\nMein Plan 2.pdf",
        "\u200eA terv.docx (fájl csatolva)",
        "Jo.vcf (súbor priložený)",
        "Verpasster Sprachanruf",
        "Appel vidéo manqué",
    ],
)
def test_files_and_missed_calls_are_no_answers_in_any_language(learned, placeholder):
    said = ["Jo: Beans?", f"Mira: {placeholder}", "Mira: Read my plan.pdf (the new one)"]
    chat = "".join(f"28.03.25, 09:20 - {line}\n" for line in said)
    assert learned(chat, name="a.txt") == [["Beans?", "⟦Read my plan.pdf (the new one)⟧"]]


def test_each_of_telegrams_topics_is_a_chat(learned):
    topic = ("Jo", "", {"type": "service", "action": "topic_created"})
    chat = telegram(
        topic,
        topic,
        ("Jo", "Beans?", {"reply_to_message_id": 1}),
        ("Jo", "Ferry?", {"reply_to_message_id": 2}),
        ("Jo", "Hello?"),
        ("Mira", "In May.", {"reply_to_message_id": 1}),
        ("Mira", "At nine.", {"reply_to_message_id": 4}),
        ("Mira", "Hi."),
    )
    assert learned(chat) == [*LEARNED, ["Ferry?", "⟦At nine.⟧"], ["Hello?", "⟦Hi.⟧"]]


def test_ten_times_the_folders_of_chats_take_ten_times_the_work():
    def lines_run(chats):
        paths = [f"chat {number}/{name}" for number in range(chats) for name in ("result.json", "photos/a.txt")]
        count = itertools.count()

        def trace(*_):
            next(count)
            return trace

        before = sys.gettrace()
        sys.settrace(trace)
        try:
            found, beside = exports_in(paths, lambda path: b'{"from_id": 1}')
        finally:
            sys.settrace(before)
        assert len(found) == len(beside) == chats
        return next(count)

    assert lines_run(400) <= 12 * lines_run(40)


def android(*said):
    return "".join(f"28.03.25, 09:20 - {line}\n" for line in said)


@pytest.mark.parametrize(
    "placeholder",
    [
        "Daten.json (Datei angehängt)",
        "Mein Plan.pages (Datei angehängt)",
        "Film.mkv (fichier joint)",
        "Plán 2.dwg (soubor byl přiložen)",
        "Esta mensagem foi apagada",
        "Bu mesaj silindi",
        "Ta wiadomość została usunięta",
        "Zmeškaný hlasový hovor",
        "UMFRAGE:\nWann?\nOPTION: Mai (1 Stimme)",
        "ОПРОС:\nКогда?\nВАРИАНТ: май (1 голос)\nВАРИАНТ: июнь (0 голосов)",
        "live location shared",
    ],
)
def test_any_file_notice_or_poll_is_counted_and_not_learned(tmp_path, placeholder):
    chat = android("Jo: Beans?", f"Mira: {placeholder}", "Mira: In May.")
    documents, said = read(write(tmp_path / "a.txt", chat), MIRA)
    assert documents == LEARNED and "notices and placeholders (1," in said


def test_a_chat_shows_its_own_words_for_an_attached_file(learned):
    files = ["Mira: Mpango wangu.pages (faili imeambatishwa)", "Mira: IMG-20250328-WA0001.jpg (faili imeambatishwa)"]
    assert learned(android("Jo: Beans?", *files, "Mira: In May."), name="a.txt") == LEARNED


@pytest.mark.parametrize(
    "text",
    [
        "beans.example (my site)",
        "Try Node.js (joint work)",
        "Bu mesaj silindi mi?",
        "null\nis what it returns",
        "Shopping:\nFor today\nBeans: white (2 kg)\nPeas: green (1 kg)",
        "Then:\nFri 28/03/2025 9:20 - Dentist: bring the card",
    ],
)
def test_a_persons_words_that_resemble_a_placeholder_stay(learned, text):
    assert learned(android("Jo: Beans?", f"Mira: {text}"), name="a.txt") == [["Beans?", f"⟦{text}⟧"]]


@pytest.mark.parametrize(
    "dates",
    [
        ("31 Mar 2025,", "1 Apr 2025,", "1 Jun 2025,"),
        ("Aug 31, 2025,", "Sept 1, 2025,", "Oct 1, 2025,"),
        ("Mon, 31 Mar 2025", "Tue, 1 Apr 2025", "Sun, 1 Jun 2025"),
        ("31 de mar. de 2025", "1 de abr. de 2025", "1 de jun. de 2025"),
        ("31. März 2025,", "1. Apr. 2025,", "1. Juni 2025,"),
        ("31 мар. 2025 г.,", "1 апр. 2025 г.,", "1 июн. 2025 г.,"),
        ("2025. márc. 31.", "2025. ápr. 1.", "2025. jún. 1."),
        ("31 มี.ค. 2568", "1 เม.ย. 2568", "1 มิ.ย. 2568"),
        ("31 thg 3, 2025", "1 thg 4, 2025", "1 thg 6, 2025"),
        ("2025/03/31(月)", "2025/04/01(火)", "2025/06/01(日)"),
        ("1404/2/30,", "1404/2/31,", "1404/4/1,"),
        ("27 Abc 2025,", "28 Abc 2025,", "28 Xyz 2025,"),
    ],
)
def test_the_next_day_and_a_later_month_are_told_apart_in_any_date(learned, dates):
    first, next_day, later = dates
    lines = [f"{first} 23:50 - Jo: Beans?", f"{next_day} 0:10 - Mira: In May.", f"{next_day} 9:20 - Jo: Peas?"]
    assert learned("\n".join([*lines, f"{later} 9:20 - Mira: Happy birthday!"]), name="a.txt") == LEARNED


def test_topics_that_began_before_the_export_are_chats_too(learned):
    said = [("Jo", "Beans?", 1), ("Jo", "Ferry?", 2), ("Jo", "Rain?", 3), ("Mira", "In May.", 1), ("Mira", "At 9.", 2)]
    chat = telegram(*((*message, {"id": 50 + at, "reply_to_message_id": to}) for at, (*message, to) in enumerate(said)))
    assert learned(chat) == [*LEARNED, ["Ferry?", "⟦At 9.⟧"]]


@pytest.mark.parametrize(("quoted", "further"), [(1, {}), (55, {"reply_to_message_id": 55})], ids=["older", "deleted"])
def test_replies_to_a_missing_message_do_not_divide_an_ordinary_chat(learned, quoted, further):
    chat = telegram(
        ("Jo", "Hello", {"id": 50}),
        ("Jo", "Beans?", {"id": 60, "reply_to_message_id": quoted}),
        ("Mira", "In May.", {"id": 61} | further),
    )
    assert learned(chat) == [["Hello\nBeans?", "⟦In May.⟧"]]
