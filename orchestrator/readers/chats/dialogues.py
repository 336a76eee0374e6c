"""Turns a chat between people into conversations in which one person's messages are the answers."""

from __future__ import annotations

import unicodedata
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from orchestrator.data.chats.messenger_signs import ANSWERS_FROM, without_direction_marks

PAUSE_S = 3 * 3600
"""After a longer silence, people begin another subject."""
ANSWER_WITHIN_S = 24 * 3600
MAX_CHARACTERS = 1500
"""The length at which a conversation ends. Answers beyond the end of a sample would not be learned."""

NOTICES = "notices and placeholders"
_UNASKED = "messages that answer nobody"
_UNSEEN = "messages about a picture or file"
_FORWARDED = "forwarded messages"


@dataclass(frozen=True, slots=True)
class Message:
    """What one person has sent. A notice of the program has no sender."""

    sender: str = ""
    text: str = ""
    time: float | None = None
    """When it was sent, in seconds."""
    has_attachment: bool = False
    id: str = ""
    replies_to: str = ""
    is_forwarded: bool = False
    account: str = ""
    """Another name of the sender."""
    opens_topic: bool = False
    """Whether it is the notice to which the messages of a topic in a Telegram group reply."""
    may_be_in_topic: bool = False
    """Whether its program writes a message in a topic as a reply to that notice."""


def by_topic(messages: Sequence[Message]) -> list[list[Message]]:
    """Return the messages of each topic of a group as a chat of its own. A reply is in the topic of what it quotes."""
    thread_of: dict[str, str] = {}
    threads = []
    for message in messages:
        # What is quoted and not in the export may be the beginning of an older topic.
        thread = message.id if message.opens_topic else thread_of.get(message.replies_to, message.replies_to)
        if message.id:
            thread_of[message.id] = thread
        threads.append(thread)
    topics = set(threads) if any(message.opens_topic for message in messages) else _older_topics(messages, threads)
    chats: dict[str, list[Message]] = {}
    for message, thread in zip(messages, threads, strict=True):
        # The notice is no question, although messages reply to it.
        chats.setdefault(thread if thread in topics else "", []).append(Message() if message.opens_topic else message)
    return list(chats.values())


def _older_topics(messages: Sequence[Message], threads: Sequence[str]) -> set[str]:
    """Return the threads that seem to be topics whose notices are outside the export's range of dates."""
    ids = [int(message.id) for message in messages if message.id.isdecimal()]
    exported = range(min(ids, default=0), max(ids, default=0) + 1)  # a message that is missing here was deleted
    senders: dict[str, list[str]] = {}
    for message, thread in zip(messages, threads, strict=True):
        if message.may_be_in_topic and thread.isdecimal() and int(thread) not in exported:
            senders.setdefault(thread, []).append(message.sender)
    talks = {thread for thread, names in senders.items() if len(set(names)) > 1}
    # Any chat has a few replies to older messages, but in a group with topics most messages are such replies.
    has_topics = bool(talks) and 2 * sum(map(len, senders.values())) > sum(bool(message.sender) for message in messages)
    return set(senders) if has_topics else talks


def _plain_name(name: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", without_direction_marks(name)).casefold().lstrip("~@").split())


def answerers(messages: Sequence[Message], data_field: str) -> set[str]:
    """Return the senders that a `data.field` names."""
    named = data_field.removeprefix(ANSWERS_FROM)
    wanted = set(map(_plain_name, (named, *named.split(",")))) - {""}
    people = {(one.sender, one.account) for one in messages}
    return {names[0] for names in people if not wanted.isdisjoint(map(_plain_name, names))}


@dataclass
class _Exchange:
    """Messages of the others, and those that answer them."""

    question: list[Message]
    answer: list[Message] = field(default_factory=list)
    begins_anew: bool = False


def dialogues(messages: Sequence[Message], senders: set[str], removed: Counter[str]) -> Iterator[list[dict[str, str]]]:
    """Yield the turns of each conversation. `removed` counts what is not learned. The others' names are in no turn."""
    turns: list[dict[str, str]] = []
    for exchange in _exchanges(messages, senders, removed):
        question = _last_words(exchange.question)
        is_seen = not any(one.has_attachment for one in exchange.question[-2:])
        answer = [one.text for one in exchange.answer if one.text and not one.has_attachment]
        removed[_UNSEEN] += sum(bool(one.text) and one.has_attachment for one in exchange.answer)
        is_usable = bool(question and answer and is_seen)
        is_full = sum(len(turn["content"]) for turn in turns) + len(question) + sum(map(len, answer)) > MAX_CHARACTERS
        if turns and (exchange.begins_anew or is_full or not is_usable):
            yield turns
            turns = []
        if is_usable:
            turns += [{"role": "user", "content": question}, {"role": "assistant", "content": "\n".join(answer)}]
        else:
            removed[_UNASKED if is_seen else _UNSEEN] += len(answer)
    if turns:
        yield turns


def _exchanges(messages: Sequence[Message], senders: set[str], removed: Counter[str]) -> Iterator[_Exchange]:
    by_id = {one.id: one for one in messages if one.id}
    exchange = _Exchange([])
    before = Message()
    for message in messages:
        is_own = message.sender in senders
        removed[NOTICES] += not message.text
        if not (message.text or message.has_attachment):
            continue
        if is_own and message.is_forwarded:
            removed[_FORWARDED] += 1
            continue
        silence = 0.0 if message.time is None or before.time is None else message.time - before.time
        before = message
        asked = by_id.get(message.replies_to) if is_own else None
        if asked is not None and asked.sender not in senders:
            if asked not in exchange.question:
                yield exchange
                exchange = _Exchange([asked], begins_anew=True)
            elif not exchange.answer:  # in a group, the others may have talked of something else meanwhile
                said = exchange.question[: exchange.question.index(asked) + 1]
                exchange.question = [one for one in said if one.sender == asked.sender]
        elif silence > (ANSWER_WITHIN_S if is_own and not exchange.answer else PAUSE_S):
            yield exchange
            exchange = _Exchange([], begins_anew=True)
        elif exchange.answer and not is_own:
            yield exchange
            exchange = _Exchange([])
        (exchange.answer if is_own else exchange.question).append(message)
    yield exchange


def _last_words(messages: Sequence[Message]) -> str:
    """Return the newest messages that fit into a conversation, and at least one."""
    texts: list[str] = []
    size = 0
    for message in reversed(messages):
        size += len(message.text)
        if texts and size > MAX_CHARACTERS:
            break
        if message.text:
            texts.append(message.text)
    return "\n".join(reversed(texts))
