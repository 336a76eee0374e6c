"""Writes a conversation with a chat template so that as little as possible is lost, and notes what is."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from orchestrator.conversations.lost_pieces import ANSWER, CALLS, REASONING_KEYS, Piece, lost_pieces
from orchestrator.conversations.turns import marks_in
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.documents import Conversation, Turn
from orchestrator.data.rows.empty_values import ignored
from orchestrator.data.tokens.chat_template import TemplateError
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer


class ConversationWriter:
    """`closing` is what the template writes after an answer. `notes` receives what is dropped, ignored or changed."""

    def __init__(self, tokenizer: ChatTokenizer, closing: str, notes: Notes) -> None:
        self._template = tokenizer.template
        self._notes = notes
        ends = [tokenizer.decode([token], special=True) for token in tokenizer.stop_ids]
        self._ends = tuple(name for name in ends if not name.isalnum()) if any(one in closing for one in ends) else ()
        self._first = tokenizer.special_tokens.get("bos_token", "")
        self._known = set(re.findall(r"\w+", self._template.source + self._template.tool_source))
        """A template cannot read a key whose name it does not have."""
        names = tokenizer.tokenizer.as_subwords().special_names
        self._special = re.compile("|".join(map(re.escape, names)) or "(?!)")
        if not any(one in closing for one in ends) and tokenizer.has_own_template:
            notes.add(Topic.ENDLESS)

    def render(self, conversation: Conversation, messages: list[Turn] | None = None, **options: Any) -> str:
        """Return the text of a conversation, or of other `messages` in its place. Raises TemplateError."""
        turns = conversation.messages if messages is None else messages
        return self._template.render(turns, tools=conversation.tools, variables=conversation.variables, **options)

    def write(self, given: Conversation) -> tuple[Conversation, str, list[int]]:
        """Return the conversation as the template gets it, its text, and the answers to learn. Raises DataError."""
        plain = replace(given, messages=[self._plain(turn, number) for number, turn in enumerate(given.messages)])
        conversation, text, lost, kept = self._best_form(plain)
        remarks = {(Topic.LOST, piece.kind) for piece in lost} | ignored(
            given.variables or {}, self._known, " of chat_template_kwargs"
        )
        for turn in plain.messages:
            read = {"role", "content", "tool_calls", "tool_call_id", *REASONING_KEYS, *marks_in(turn)}
            remarks |= ignored(turn, read | (turn.keys() & self._known), " of a turn")
            remarks |= {(Topic.AS_TOKEN, name) for name in self._special.findall(turn["content"])}
        # Without its call, the rest of an answer would teach the model to announce something and then to stop.
        said = {piece.turn for piece in kept if piece.kind in (ANSWER, CALLS)}
        unsure = set(given.answers) - said - {piece.turn for piece in lost}
        said |= {one for one in unsure if (own := plain.messages[one]["content"].strip()) and own in text}
        said -= {piece.turn for piece in lost if piece.kind == CALLS}
        if not said.issuperset(given.answers):
            remarks.add((Topic.UNLEARNED, "that is empty, or whose text or call the template drops"))
        self._notes.add_all(remarks, os.path.basename(given.place))
        return conversation, text, [number for number in given.answers if number in said]

    def _plain(self, turn: Turn, number: int) -> Turn:
        """Take out the first and the end tokens that the template writes itself."""
        content = turn["content"]
        if number == 0 and not self._first.isalnum() and content.startswith(self._first):
            content = content.removeprefix(self._first)
        while end := next((one for one in self._ends if content.rstrip().endswith(one)), ""):
            content = content.rstrip().removesuffix(end)
        return turn | {"content": content}

    def _best_form(self, conversation: Conversation) -> tuple[Conversation, str, list[Piece], list[Piece]]:
        """Return the first form of which the template writes the calls properly; else the first that it takes."""
        written = []
        errors = []
        for form in _forms(conversation):
            try:
                text = self.render(form)
            except TemplateError as error:
                errors.append(error)
                continue
            lost, kept = lost_pieces(form, text, self.render)
            written.append((form, text, lost, kept))
            arguments = (
                call.get("function", call).get("arguments")
                for turn in form.messages
                for call in turn.get("tool_calls", ())
            )
            is_python = _has_any(text, {repr(one) for one in arguments if one and isinstance(one, dict)})
            if not is_python and all(piece.kind != CALLS for piece in lost):
                return written[-1]
        if not written:
            raise DataError(f"{conversation.place}: {errors[0]}; repair the row or remove it.") from errors[0]
        return written[0]


def _has_any(text: str, printed: set[str]) -> bool:
    """Whether a text has one of these printed objects. Their few beginnings usually rule all of them out."""
    present = {beginning for beginning in {one[:2] for one in printed} if beginning in text}
    return any(one[:2] in present and one in text for one in printed)


def _forms(conversation: Conversation) -> Iterator[Conversation]:
    """Yield a conversation, and then the forms of its calls that some templates need instead."""
    yield conversation
    if any("tool_calls" in turn for turn in conversation.messages):
        for number in range(1, 8):
            choices = {"as_text": bool(number & 1), "null_content": bool(number & 2), "flat": bool(number & 4)}
            yield replace(conversation, messages=[_in_form(turn, **choices) for turn in conversation.messages])


def _in_form(turn: Turn, *, as_text: bool, null_content: bool, flat: bool) -> Turn:
    if "tool_calls" not in turn:
        return turn
    calls = []
    for call in turn["tool_calls"]:
        function = {"arguments": {}} | call if "function" not in call else dict(call["function"])
        if as_text:
            function["arguments"] = json.dumps(function["arguments"], ensure_ascii=False)
        id = {"id": call["id"]} if "id" in call else {}
        calls.append(id | (function if flat else {"type": "function", "function": function}))
    return turn | {"tool_calls": calls, "content": turn["content"] or (None if null_content else "")}
