"""Reads the files that messengers export. `data.field=from:NAME` says whose messages are the answers."""

from __future__ import annotations

import io
import os
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import BinaryIO

from orchestrator.data.chats.messenger_signs import ANSWERS_FROM, messenger_of, names_person
from orchestrator.data.errors import DataError, NoAnswersError
from orchestrator.data.formats.json_rows import lists_of_messages
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.text import read_text, text_documents
from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Document
from orchestrator.readers.chats.dialogues import NOTICES, Message, answerers, by_topic, dialogues
from orchestrator.readers.chats.exported_rows import exported_documents
from orchestrator.readers.chats.json_messages import READERS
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
