"""Reads the files that messengers export. `data.field=from:NAME` says whose messages are the answers."""

from __future__ import annotations

import io
import os
import re
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, BinaryIO

from orchestrator.data.chats.messenger_signs import ANSWERS_FROM, messenger_of, names_person
from orchestrator.data.errors import DataError, NoAnswersError
from orchestrator.data.formats.json_rows import lists_of_messages
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.text import read_text, text_documents
from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Document
from orchestrator.readers.chats.dialogues import NOTICES, Message, answerers, by_topic, dialogues
from orchestrator.readers.chats.exported_rows import exported_documents
from orchestrator.readers.chats.whatsapp import whatsapp_messages

_SHOWN_NAMES = 8


def read_messenger_json(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[Document]:
    """Yield the conversations of each chat in a file. Raises DataError."""
    chats = (chat for elements in lists_of_messages(stream, path) for chat in by_topic(_messages(elements)))
    return _conversations(chats, field, path, reading)


def _messages(elements: Iterable[tuple[object, str]]) -> list[Message]:
    messages = []
    program = ""
    for element, place in elements:
        program = program or messenger_of(element)
        try:
            messages.append(READERS[program](element))  # type: ignore[arg-type]
        except AttributeError, KeyError, TypeError:
            raise DataError(f"{place} is not as {program or 'a messenger'} writes a message; remove it.") from None
    times = [one.time for one in messages if one.time is not None]
    return messages[::-1] if times and times[0] > times[-1] else messages


def read_whatsapp(stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[Document]:
    """Yield the conversations of a chat, or without a person's name its plain text. Raises DataError."""
    texts = (text.decode("utf-8", "replace") for text in read_text(stream, field, path, reading))
    messages = whatsapp_messages(line for text in texts for line in text.removesuffix("\n").split("\n"))
    if names_person(field):
        yield from _conversations([messages], field, path, reading)
        return
    name = os.path.basename(path)
    said = [one for one in messages if one.text]
    reading.notes.add(Topic.TRANSCRIPT, "", name)
    reading.notes.add(Topic.PEOPLE, "", name, len({one.sender for one in said}))
    reading.notes.add(Topic.REMOVED, NOTICES, name, len(messages) - len(said))
    transcript = "".join(f"{one.sender}: {one.text}\n" for one in said)
    yield from text_documents(io.BytesIO(transcript.encode()))


def _conversations(chats: Iterable[list[Message]], field: str, path: str, reading: Reading) -> Iterator[Document]:
    name = os.path.basename(path)
    people: Counter[str] = Counter()
    answering: set[str] = set()
    removed: Counter[str] = Counter()
    count = 0
    for messages in chats:
        people.update(one.sender for one in messages if one.text)
        if not (names_person(field) and (senders := answerers(messages, field))):
            continue
        answering |= senders
        for turns in dialogues(messages, senders, removed):
            count += 1
            yield from exported_documents(turns, f"{path}, conversation {count}", reading.notes)
    if not count:
        raise _no_answers(path, field, people, has_written=bool(answering))
    reading.notes.add(Topic.PEOPLE, "", name, len(people.keys() - answering))
    for what, number in removed.items():
        reading.notes.add(Topic.REMOVED, what, name, number)


def _no_answers(path: str, field: str, people: Counter[str], *, has_written: bool) -> DataError:
    names = ["".join(filter(str.isprintable, name))[:60] for name, _ in people.most_common(_SHOWN_NAMES)]
    if not names:
        return NoAnswersError(f"{path} is a messenger's export without any written message; export the chat again.")
    listed = ", ".join(names) + ", ..." * (len(people) > len(names))
    example = f"data.field={shlex.quote(ANSWERS_FROM + names[0])}"
    if not names_person(field):
        return DataError(f"{path} is a chat between people ({listed}); name whose messages are the answers: {example}.")
    person = field.removeprefix(ANSWERS_FROM)
    if has_written:
        return NoAnswersError(f"{path} has no message of {person} that answers another person; it has: {listed}.")
    return NoAnswersError(
        f"{path} has no message of '{person}' (it has: {listed}); name one of these, as in {example}."
    )


# Reads one message of the JSON that Telegram Desktop, DiscordChatExporter and Meta's Messenger export.

_DISCORD_SAID = ("Default", "Reply", 0, 19)
"""The other types are notices, such as that somebody has joined."""
_DISCORD_EMOJI = re.compile(r"<a?(:\w+:)\d+>")
_DISCORD_REFERENCE = re.compile(r"<(?:@[!&]?|#|t:)\d+(?::\w)?> ?")
_META_ATTACHMENTS = ("photos", "videos", "audio_files", "files", "gifs", "media")
_META_NOTICE = re.compile(r"(Reacted \S{1,8} to your message|Liked a message|.{1,60} sent an attachment\.) ?")


def _telegram(message: Mapping[str, Any]) -> Message:
    if message.get("type") == "service":
        opens_topic = message.get("action") == "topic_created"
        return Message(id=str(message.get("id", "")), opens_topic=True) if opens_topic else Message()
    text = message.get("text") or ""
    if isinstance(text, list):  # links and bold words are parts of their own
        text = "".join(part if isinstance(part, str) else part["text"] for part in text)
    is_sticker = message.get("media_type") == "sticker"
    return Message(
        sender=message.get("from") or str(message.get("from_id") or "Deleted Account"),
        text=text.strip(),
        time=_seconds(message.get("date")),
        has_attachment=not is_sticker and any(key in message for key in ("photo", "file", "poll")),
        id=str(message.get("id", "")),
        replies_to="" if "reply_to_peer_id" in message else str(message.get("reply_to_message_id", "")),
        is_forwarded="forwarded_from" in message,
        account=str(message.get("from_id") or ""),
        may_be_in_topic=True,
    )


def _discord(message: Mapping[str, Any]) -> Message:
    if message.get("type", 0) not in _DISCORD_SAID:
        return Message()
    author = message["author"]
    account = author.get("name") or author.get("username") or ""
    reference = message.get("reference") or message.get("message_reference") or {}
    return Message(
        sender=author.get("nickname") or author.get("global_name") or account,
        text=_DISCORD_REFERENCE.sub("", _DISCORD_EMOJI.sub(r"\1", message.get("content") or "")).strip(),
        time=_seconds(message.get("timestamp")),
        has_attachment=bool(message.get("attachments")),
        id=str(message.get("id", "")),
        replies_to=str(reference.get("messageId") or reference.get("message_id") or ""),
        account=account,
    )


def _meta(message: Mapping[str, Any]) -> Message:
    text = _repaired(message.get("content") or message.get("text") or "").strip()
    is_notice = any(message.get(key) for key in ("is_unsent", "isUnsent")) or "call_duration" in message
    milliseconds = message.get("timestamp_ms", message.get("timestamp"))
    return Message(
        sender=_repaired(message.get("sender_name") or message.get("senderName") or ""),
        text="" if is_notice or _META_NOTICE.fullmatch(text) else text,
        time=None if milliseconds is None else milliseconds / 1000,
        has_attachment=any(message.get(key) for key in _META_ATTACHMENTS),
    )


def _repaired(text: str) -> str:
    """Meta writes each byte of UTF-8 as a character of its own."""
    with suppress(UnicodeError):
        return text.encode("latin-1").decode()
    return text


def _seconds(time: object) -> float | None:
    with suppress(ValueError):
        moment = datetime.fromisoformat(str(time))
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    return None


READERS: Mapping[str, Callable[[Mapping[str, Any]], Message]] = {
    "Telegram": _telegram,
    "Discord": _discord,
    "Messenger": _meta,
}
"""The reader for each name of `messenger_of`. With other objects, it raises AttributeError, KeyError or TypeError."""
