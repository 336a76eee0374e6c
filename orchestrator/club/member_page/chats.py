"""Changes the stored conversations, and writes the answers into them.

A question is on the disk before the model gets it, and its answer is written here, whether a browser watches or not.
Tabs only say what to add. So neither a reload, a second tab nor a sleeping phone loses anything.

Connects conversations with the corrections and choices that were made in them.

The files of feedback alone decide whether a verdict holds, since a terminal or an editor may change them, too.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from pydantic import BaseModel, Field

from orchestrator.club.member_page import answering
from orchestrator.club.member_page.answering import ClubModel, Question, Sampling, write_answer
from orchestrator.club.member_page.conversations import (
    MAX_EXCHANGES,
    START,
    Answer,
    Conversation,
    Conversations,
    Exchange,
)
from orchestrator.club.versions.feedback import Feedback

log = logging.getLogger("tessera.page")
MAX_OPEN = 16
"""The questions of one key that wait or are being answered. A further one is refused, and stays in its field."""
SAVE_S = 5.0
"""A power cut loses at most this much of an answer."""
STOPPED = "You have stopped this answer."
INTERRUPTED = "This answer was interrupted, because Tessera has ended or started again on the member's machine."

Judgement = dict[str, Any]
"""As `Feedback.items` returns it."""


class Verdicts:
    """Those of one owner. Its methods raise ValueError and OSError."""

    def __init__(self, feedback: Feedback) -> None:
        self._feedback = feedback

    def add(self, turns: Sequence[Mapping[str, str]], better: str, worse: str | None) -> None:
        """Store the judgement of a verdict."""
        self._feedback.add(turns, better, worse)

    def revision(self) -> str:
        """Return a text that changes whenever a verdict may have come, gone or been contributed."""
        return self._feedback.revision()

    def applied(self, conversation: Conversation) -> Conversation:
        """Return a copy for the reader and the model. It has each verdict that holds, and no trace of the others."""
        if not any(exchange.is_judged for exchange in conversation.exchanges):
            return conversation
        unsent = self._feedback.items()
        judgements = [*unsent, *self._feedback.sent_items()]
        copy = conversation.model_copy(deep=True)
        for exchange in copy.exchanges:
            exchange.is_judged = False
        for place, number, judgement in _holding(conversation, judgements):
            exchange = copy.at(place)
            answer = exchange.answers[number]
            if is_correction := judgement["worse"] is None:
                answer.text = answer.correction
                answer.state = "whole"
            fate = "is kept, and not contributed yet" if judgement in unsent else "was contributed"
            answer.note = f"Your {'correction' if is_correction else 'choice'} {fate}."
            exchange.is_judged |= number == exchange.chosen
        return copy

    def drop_those_of(self, store: Conversations, name: str) -> None:
        """Delete the unsent judgements that quote a conversation, unless another one has made the same."""
        try:
            conversation = store.load(name)
        except FileNotFoundError, ValueError:  # a damaged one can be deleted, too
            return
        unsent = self._feedback.items()
        names = {one["name"] for place in _judged(conversation) for one in _quoting(conversation, place, unsent)}
        if not names:
            return
        for other in set(store.names()) - {name}:
            with contextlib.suppress(FileNotFoundError, ValueError):
                names -= {judgement["name"] for _, _, judgement in _holding(store.load(other), unsent)}
        for judgement in names:
            self._feedback.drop(judgement)


def _judged(conversation: Conversation) -> list[int]:
    return [place for place, exchange in enumerate(conversation.exchanges) if exchange.is_judged]


def _quoting(conversation: Conversation, place: int, judgements: Sequence[Judgement]) -> list[Judgement]:
    """Return those of an exchange's question, the longest first. They may lack the oldest turns of a long chat."""
    exchange = conversation.at(place)
    asked = {exchange.system, *(conversation.at(earlier).question for earlier in conversation.branch(place))}
    same_question = (one for one in judgements if "asked" in one and one["question"] == exchange.question)
    found = (one for one in same_question if asked.issuperset(one["asked"]))
    return sorted(found, key=lambda judgement: -len(judgement["asked"]))


def _holding(conversation: Conversation, judgements: Sequence[Judgement]) -> Iterator[tuple[int, int, Judgement]]:
    """Yield each verdict that holds: the place of its exchange, the number of its answer, and its judgement."""
    for place in _judged(conversation):
        quoting = _quoting(conversation, place, judgements)
        answers = conversation.at(place).answers
        for number, answer in enumerate(answers):
            others = [other for other in answers if other is not answer]
            choices = [one for one in quoting if _is_text_of(one["better"], [answer])]
            choices = [one for one in choices if _is_text_of(one["worse"], others)]
            corrections = [one for one in quoting if one["worse"] is None and one["better"] == answer.correction]
            for judgement in (*choices[:1], *corrections[:1]):
                yield place, number, judgement


def _is_text_of(text: object, answers: Sequence[Answer]) -> bool:
    return any(text in (answer.text, answer.correction) for answer in answers)


class ModelName(BaseModel):
    """As in `Answer`."""

    asked: str = ""


class Message(Sampling):
    """A question that the page adds to a conversation."""

    question: Annotated[str, Field(pattern=r"\S")]
    system: str = ""
    models: list[ModelName] = Field(default_factory=lambda: [ModelName()], min_length=1, max_length=2)
    after: int = START
    """The last exchange that the tab shows. The question follows whatever other tabs have added there."""
    instead_of: int | None = None
    """The exchange that is edited or tried again."""


@dataclass(frozen=True)
class Chat:
    """One conversation of one key."""

    store: Conversations
    name: str
    verdicts: Verdicts

    @property
    def path(self) -> Path:
        """Its file. Raises ValueError."""
        return self.store.path(self.name)


@dataclass
class Writing:
    """The answers to a question, until they are on the disk in their last state."""

    place: int
    answers: list[Answer]
    task: asyncio.Task[None] = field(init=False)
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    has_ended: bool = False
    problem: str = ""
    """Why the disk does not have them."""


class Chats:
    """Lives in the page's event loop. Its methods raise ValueError and OSError, and must not be cancelled."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._writings: dict[Path, Writing] = {}
        self._is_closing = False

    async def close(self) -> None:
        """Store what was written. A question that waits goes on doing so when its conversation is opened again."""
        self._is_closing = True
        for one in self._writings.values():
            one.stop.set()
        await asyncio.gather(*(one.task for one in self._writings.values()))

    def writing(self, chat: Chat) -> Writing | None:
        """Return the answers that are under way, or could not be stored."""
        return self._writings.get(chat.path)

    async def load(self, chat: Chat) -> Conversation:
        """Return a conversation with its answers as they are now."""
        async with self._lock:
            return await self._load(chat)

    @contextlib.asynccontextmanager
    async def changing(self, chat: Chat) -> AsyncIterator[Conversation]:
        """Yield a conversation, and store it afterwards."""
        async with self._lock:
            conversation = await self._load(chat)
            yield conversation
            await self._save(chat, conversation)

    async def replace(self, chat: Chat, conversation: Conversation | None) -> None:
        """Store a whole conversation, or delete it."""
        await self.stop(chat)
        async with self._lock:
            if conversation is None:
                await asyncio.to_thread(chat.store.delete, chat.name)
            else:
                await asyncio.to_thread(chat.store.save, chat.name, conversation)
            if (writing := self._writings.pop(chat.path, None)) is not None:
                writing.stop.set()

    async def ask(self, chat: Chat, message: Message, model: ClubModel) -> None:
        """Store a question, and begin its answers."""
        answers = [Answer(asked=one.asked, model=one.asked, state="waiting") for one in message.models]
        exchange = Exchange(question=message.question, answers=answers, system=message.system)
        async with self._lock:
            if obstacle := self._obstacle(chat):
                raise ValueError(obstacle)
            try:
                conversation = await self._load(chat)
            except FileNotFoundError:
                conversation = Conversation(exchanges=[exchange])
            else:
                _append(conversation, exchange, message)
            await self._save(chat, conversation)
            await self._begin(chat, conversation, len(conversation.exchanges) - 1, message, model)

    async def resume(self, chat: Chat, model: ClubModel) -> None:
        """Go on with a question that was waiting when this machine's command ended."""
        async with self._lock:
            if chat.path not in self._writings:
                conversation = await self._load(chat)
                place = conversation.branch()[-1]
                if any(one.state == "waiting" for one in conversation.at(place).answers) and not self._obstacle(chat):
                    await self._begin(chat, conversation, place, Sampling(), model)

    async def stop(self, chat: Chat) -> None:
        """End the answers that are under way. What they have written stays."""
        if (writing := self.writing(chat)) is not None:
            writing.stop.set()
            await asyncio.wait([writing.task])

    def _obstacle(self, chat: Chat) -> str:
        """Return why no answer can begin in a conversation now, or an empty text."""
        if self._is_closing:
            return "Tessera is ending or starting again on the member's machine. Try again soon."
        if (writing := self.writing(chat)) is not None and not writing.has_ended:
            return "An answer is still under way in this conversation. Wait for it, or stop it."
        if sum(path.parent == chat.path.parent and path != chat.path for path in self._writings) >= MAX_OPEN:
            return f"{MAX_OPEN} of your questions are waiting already. Wait for them, or stop one."
        return ""

    async def _load(self, chat: Chat) -> Conversation:
        conversation = await asyncio.to_thread(chat.store.load, chat.name)
        last = conversation.branch()[-1]
        for place, exchange in enumerate(conversation.exchanges):
            for answer in exchange.answers:
                if answer.state == "writing" or (answer.state == "waiting" and place != last):
                    answer.state = "partial"
                    answer.note = INTERRUPTED
        if (writing := self.writing(chat)) is not None:
            conversation.at(writing.place).answers = [one.model_copy() for one in writing.answers]
        return conversation

    async def _save(self, chat: Chat, conversation: Conversation) -> None:
        await asyncio.to_thread(chat.store.save, chat.name, conversation)
        if (writing := self.writing(chat)) is not None and writing.has_ended:
            del self._writings[chat.path]

    async def _begin(
        self, chat: Chat, conversation: Conversation, place: int, sampling: Sampling, model: ClubModel
    ) -> None:
        corrected = await asyncio.to_thread(chat.verdicts.applied, conversation)
        values = sampling.model_dump(include=set(Sampling.model_fields)) | {"turns": corrected.turns(place)}
        writing = Writing(place, conversation.at(place).answers)
        writing.task = asyncio.create_task(self._write(chat, writing, Question.model_validate(values), model))
        self._writings[chat.path] = writing

    async def _write(self, chat: Chat, writing: Writing, question: Question, model: ClubModel) -> None:
        asked = [
            write_answer(model, question.model_copy(update={"model": one.asked}), one, wait_s=answering.WAIT_S)
            for one in writing.answers
            if one.state == "waiting"
        ]
        answered = asyncio.gather(*asked, return_exceptions=True)
        stopped = asyncio.create_task(writing.stop.wait())
        either: list[asyncio.Future[Any]] = [answered, stopped]
        while not (await asyncio.wait(either, timeout=SAVE_S, return_when=asyncio.FIRST_COMPLETED))[0]:
            if any(one.state == "writing" for one in writing.answers):
                await self._store(chat, writing, is_last=False)
        for fault in filter(None, answered.result() if answered.done() else ()):
            log.error("An answer of the page has failed", exc_info=fault)
        for one in either:
            one.cancel()
        await asyncio.gather(*either, return_exceptions=True)
        for answer in writing.answers:
            if answer.state == "writing" or (answer.state == "waiting" and not self._is_closing):
                answer.state = "partial"
                answer.note = self._why_ended(writing)
        await self._store(chat, writing, is_last=True)

    def _why_ended(self, writing: Writing) -> str:
        if self._is_closing:
            return INTERRUPTED
        return STOPPED if writing.stop.is_set() else "This answer has failed. The log of the member's machine says why."

    async def _store(self, chat: Chat, writing: Writing, *, is_last: bool) -> None:
        async with self._lock:
            writing.has_ended = is_last
            try:
                conversation = await self._load(chat)
                if is_last and self.writing(chat) is writing:
                    _show_earlier_if_failed(conversation, writing.place)
                await self._save(chat, conversation)
            except (ValueError, OSError) as error:
                why = error.strerror if isinstance(error, OSError) else str(error).rstrip(".")
                writing.problem = f"The newest answer is not saved yet: {why}."


def _append(conversation: Conversation, exchange: Exchange, message: Message) -> None:
    if len(conversation.exchanges) >= MAX_EXCHANGES:
        raise ValueError(f"This conversation has {MAX_EXCHANGES:,} questions. Begin a new one.")
    if message.instead_of is None:
        exchange.parent = conversation.end_after(message.after)
    else:
        exchange.parent = conversation.parent_of(message.instead_of)
    conversation.shown = len(conversation.exchanges)
    conversation.exchanges.append(exchange)


def _show_earlier_if_failed(conversation: Conversation, place: int) -> None:
    """A further try that has failed does not hide the answer that the same question has had."""
    failed = conversation.at(place)
    if conversation.shown != place or any(one.state != "partial" for one in failed.answers):
        return
    for other in reversed(conversation.following()[conversation.parent_of(place)]):
        earlier = conversation.at(other)
        is_whole = any(one.state == "whole" or one.correction for one in earlier.answers)
        is_better = is_whole or (earlier.text and not failed.text)
        if earlier.question == failed.question and is_better:
            conversation.shown = conversation.end_after(other)
            return
