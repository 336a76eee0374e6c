"""Rows with a chosen and a rejected answer, each as two rows that are ordinary conversations."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from orchestrator.conversations.conversation_rows import conversation_in, printed_turns
from orchestrator.conversations.turns import BadRowError, looks_like_turns
from orchestrator.data.errors import DataError
from orchestrator.data.rows.conversation_shapes import BESIDE_TURNS, no_pair, preference_fields, turns_in
from orchestrator.data.rows.documents import Conversation, Turn
from orchestrator.data.rows.empty_values import ignored
from orchestrator.data.rows.printed_values import parsed_list

_PROMPTS = ("prompt", "conversations", "conversation", "messages", "instruction", "question", "input")
_CONTEXT = BESIDE_TURNS - {"label"}
"""The label of a pair often says which answer was shown first."""
_MORE = ("input", "context", "history")
_TEXTS = ("input", "context", "system", "system_prompt")
_SPEAKER = re.compile(r"\n\n(Human|Assistant): ?")
"""The mark that begins a turn in transcripts like those of the data set hh-rlhf."""
_PRINTED_OBJECTS = re.compile(r"\s*\[\s*\{\s*'")
_Said = list[tuple[str, str]]
"""The role and the text of each turn."""


def pair_in(row: object, place: str, *, is_table: bool = False) -> tuple[Conversation, Conversation]:
    """Return the chosen and the rejected conversation of a row. In each, only the answers after the prompt count.

    The prompt is the turns that both have in common. Raises DataError, or NullTextError for a row to leave out.
    `is_table` says that the row's format has only texts, so that a list can only be there as a printed one.
    """
    if not isinstance(row, Mapping) or (fields := preference_fields(row)) is None:
        raise no_pair(place)
    named = {str(name).strip().lower(): value for name, value in row.items()}
    reader = _PairReader(named, place, is_table)
    try:
        chosen, rejected = reader.conversations(fields)
    except BadRowError as error:
        raise DataError(f"{place} {error}, or remove the row.") from None
    both = list(zip(chosen.messages, rejected.messages, strict=False))
    common = next((number for number, (one, other) in enumerate(both) if one != other), len(both) - 1)
    if not common or any(one.messages[common]["role"] != "assistant" for one in (chosen, rejected)):
        raise DataError(
            f"{place} has a '{fields[0]}' and a '{fields[1]}' that are not two answers to the same prompt; repair or "
            "remove the row."
        )
    chosen = replace(chosen, remarks=chosen.remarks | rejected.remarks | ignored(named, reader.read))
    return _after(chosen, common), _after(rejected, common)


def _after(whole: Conversation, first: int) -> Conversation:
    return replace(whole, answers=[number for number in whole.answers if number >= first])


class _PairReader:
    """Reads one row, and remembers which of its fields it has used. Its methods raise BadRowError and DataError."""

    def __init__(self, row: Mapping[str, Any], place: str, is_table: bool) -> None:
        self._row = row
        self._place = place
        self._is_table = is_table
        self._context = {name: row[name] for name in _CONTEXT if name in row}
        present = [name for name in _PROMPTS if name in row]
        self._prompt_field = next((name for name in present if row[name]), next(iter(present), ""))
        self.read = {*_CONTEXT, self._prompt_field}

    def conversations(self, fields: tuple[str, str]) -> list[Conversation]:
        """Return each answer after the prompt."""
        self.read |= set(fields)
        for name in sorted(self._row.keys() & set(_TEXTS) - {self._prompt_field}):
            value = self._row[name]
            if (self._is_table or not isinstance(value, str)) and looks_like_turns(str(value)):
                raise BadRowError(f"has turns in '{name}', which is read as a text; move them into the prompt")
        answers = [self._turns(field, "assistant") for field in fields]
        said = [self._said(answer) for answer in answers]
        whole = []
        for answer, turns in zip(answers, said, strict=True):
            is_whole = next((role for role, _ in turns if role != "system"), "") == "user"
            before = self._before_whole(turns, said) if is_whole else self._before_answer(said)
            whole.append(self._parsed([*before, *answer], self._context))
        return whole

    def _before_answer(self, answers: list[_Said]) -> list[Any]:
        """Return the prompt. Many data sets repeat the chosen answer at its end."""
        if not self._prompt_field:
            raise BadRowError("has two answers, but no 'prompt' that they answer; add it")
        prompt = self._prompt()
        said = self._said(prompt)
        if not said or said[-1][0] != "assistant":
            return prompt
        for repeated in (*answers, [("assistant", "")]):
            if said[-len(repeated) :] == repeated:
                return self._messages(prompt)[: -len(repeated)]
        raise BadRowError(
            f"has a '{self._prompt_field}' that ends with an answer, so that two would follow each other; take that out"
        )

    def _before_whole(self, whole: _Said, both: list[_Said]) -> list[Any]:
        """Return the turns of the prompt that a whole conversation beside it does not repeat."""
        name = self._prompt_field
        if not self._row.get(name):
            return []
        prompt = self._turns(name, "user")
        said = self._said(prompt)
        if len(said) > 1 and said[-1][0] == "assistant" and said[-1] in (one[-1] for one in both if one):
            said.pop()  # it is one of the two answers
        if set(said) <= set(whole):
            return []
        if whole[0][0] != "system":
            if said[0][0] == "system" and set(said[1:]) <= set(whole):
                return self._messages(prompt)[:1]
            for first in range(len(said) + (said[-1][0] == "assistant")):
                if said[first:] == whole[: len(said) - first]:
                    return self._messages(prompt)[:first]
        self.read.discard(name)  # it contradicts the conversations, and the start says that it is ignored
        return []

    def _prompt(self) -> list[Any]:
        name = self._prompt_field
        turns = self._turns(name, "user")
        more = {key: self._row[key] for key in _MORE if self._row.get(key) and key != name}
        if not more or turns != [{"role": "user", "content": self._row[name]}]:
            return turns
        alpaca = conversation_in({"instruction": self._row[name], "output": "-", **more}, "", self._place)
        self.read |= {key for key in more if not any(kind == repr(key) for _, kind in alpaca.remarks)}
        return alpaca.messages[:-1]

    def _turns(self, name: str, role: str) -> list[Any]:
        """Return the turns of a field, which is a text, a transcript, one turn or a list of turns."""
        given = self._row[name] if role == "assistant" else self._row[name] or None
        if isinstance(given, str) and given.startswith("\n\nHuman: ") and "\n\nAssistant:" in given:
            parts = _SPEAKER.split(given.removesuffix("\n\nAssistant:") if role == "user" else given)[1:]
            return [{"role": who, "content": said} for who, said in zip(parts[0::2], parts[1::2], strict=True)]
        value = printed_turns(given, name)
        if isinstance(value, Mapping):
            return [value]
        if isinstance(given, list) and any(isinstance(one, Mapping) and "role" in one for one in given):
            return given
        if turns := turns_in(value):
            return turns
        if isinstance(given, str) and not (self._is_table and _is_printed(given)):
            return [{"role": role, "content": given}]
        if isinstance(value, str):
            raise BadRowError(f"has a printed list in '{name}' that cannot be read; write the file as JSON Lines")
        if isinstance(value, list) and sum(isinstance(one, str) for one in value) > 1:
            mend = "choose one, or write the file as JSON Lines if it is a text" if value is not given else "choose one"
            raise BadRowError(f"has several texts in '{name}'; {mend}")
        return [{"role": role, "content": value}]

    def _parsed(self, turns: list[Any], context: Mapping[str, Any]) -> Conversation:
        return conversation_in({**context, "messages": turns}, "", self._place, of_pair=True)

    def _messages(self, turns: list[Any]) -> list[Turn]:
        return self._parsed(turns, {}).messages

    def _said(self, turns: list[Any]) -> _Said:
        """Return turns in a form in which they can be compared."""
        return [(one["role"], f"{one['content'].strip()}{one.get('tool_calls', '')}") for one in self._messages(turns)]


def _is_printed(cell: str) -> bool:
    """Whether a cell is a list of texts, or of objects as Python prints them. Other JSON can be a wanted answer."""
    if _PRINTED_OBJECTS.match(cell):
        return True
    found = parsed_list(cell)
    if not (isinstance(found, list) and found):
        return False
    return all(isinstance(one, str) or (isinstance(one, Mapping) and one.get("type") == "text") for one in found)
