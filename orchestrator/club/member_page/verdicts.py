"""Connects conversations with the corrections and choices that were made in them.

The files of feedback alone decide whether a verdict holds, since a terminal or an editor may change them, too.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from orchestrator.club.member_page.conversations import Answer, Conversation, Conversations
from orchestrator.club.versions.feedback import Feedback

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
