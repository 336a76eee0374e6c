"""Reads a row that is a conversation, in any of the shapes that people use, as turns with `role` and `content`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from orchestrator.conversations.ratings import RATED_DOWN, is_rated_down
from orchestrator.conversations.tool_calls import described_tool, drop_undeclared_nulls
from orchestrator.conversations.turns import (
    BadRowError,
    NullError,
    check_media,
    looks_like_turns,
    marks_in,
    plain_text,
    read_list,
    read_text,
    read_turns,
    shows_picture,
)
from orchestrator.data.errors import DataError, LeftOutError, NullTextError
from orchestrator.data.notes import Topic
from orchestrator.data.rows.conversation_shapes import (
    FURTHER_QUESTION_AND_ANSWER,
    INPUTS,
    QUESTION_AND_ANSWER,
    SYSTEM,
    TOOLS,
    TURN_LISTS,
    VARIABLES,
    field_name,
    is_preference,
    names_turns,
    preference_fields,
    turns_in,
)
from orchestrator.data.rows.documents import (
    MAX_CONVERSATION_BYTES,
    Conversation,
    Remarks,
    Turn,
    new_turn,
)
from orchestrator.data.rows.empty_values import ignored, is_empty
from orchestrator.data.rows.limits import too_deep
from orchestrator.data.rows.printed_values import parsed, parsed_list


def conversation_in(row: Mapping[Any, Any], field: str, place: str, *, of_pair: bool = False) -> Conversation:
    """Return the conversation of a row that has such a shape. `field` may name its list of turns.

    An answer that is rated down counts only `of_pair`, where it may be the rejected one.
    Raises DataError, which begins with `place`, when the row is not valid, and LeftOutError.
    """
    reader = _RowReader({name if field_name(name) in row else field_name(name): one for name, one in row.items()})
    try:
        return reader.conversation(field_name(field) if names_turns(row, field) else "", place, of_pair=of_pair)
    except BadRowError as error:
        kind = {NullError: NullTextError, _TooLongRowError: TooLongError}.get(type(error), DataError)
        raise kind(f"{place} {error}, or remove the row.") from None
    except RecursionError:
        raise too_deep(place) from None


class TooLongError(DataError):
    """A conversation is above the limit."""


class _TooLongRowError(BadRowError):
    """A conversation is above the limit, and its place in the source is not known yet."""


class _RowReader:
    """Reads one row, and remembers which of its fields it has used. Its methods raise BadRowError."""

    def __init__(self, row: Mapping[Any, Any]) -> None:
        self._row = row
        self._read = set[Any]()
        self._remarks: Remarks = set()

    def conversation(self, named: str, place: str, *, of_pair: bool) -> Conversation:
        check_media(self._row)
        for key, is_learned in marks_in(self._row).items():
            if self._take(key) is not None and not is_learned:
                raise LeftOutError(f"that '{key}' marks as not to be learned")
        context, taught = ([], self._turns(named)) if named else self._context_and_taught()
        turns = [*context, *taught]
        fields = preference_fields(self._row)
        if fields and not named and self._row[fields[0]] and [one["role"] for one in turns[-1:]] != ["assistant"]:
            raise is_preference(place, fields)
        if not any(turn["role"] == "system" for turn in turns) and (system := self._first_text(SYSTEM)):
            turns.insert(0, new_turn("system", system))
        answers = [
            number
            for number, turn in enumerate(turns)
            if turn.pop("weight", 1) and turn["role"] == "assistant" and number >= len(turns) - len(taught)
        ]
        if not of_pair and (bad := [number for number in answers if is_rated_down(turns[number])]):
            answers = [number for number in answers if number not in bad]
            self._remarks.add((Topic.UNLEARNED, RATED_DOWN))
        tools = self._tools()
        drop_undeclared_nulls([call for turn in turns for call in turn.get("tool_calls", ())], tools)
        # Tokenizers refuse half a surrogate pair, which JSON allows. Parquet has values that JSON lacks.
        written = json.dumps([turns, tools, self._variables()], ensure_ascii=False, default=str).encode(
            "utf-8", "replace"
        )
        if len(written) > MAX_CONVERSATION_BYTES:
            raise _TooLongRowError(
                f"is a conversation above the limit of {MAX_CONVERSATION_BYTES >> 20} MiB; shorten it"
            )
        plain = json.loads(written)
        remarks = frozenset(self._remarks | ignored(self._row, self._read))
        return Conversation(plain[0], answers, plain[1] or None, place, plain[2] or None, remarks)

    def _take(self, name: str) -> Any:
        self._read.add(name)
        return self._row.get(name)

    def _tools(self) -> list[Any]:
        name = next((name for name in TOOLS if not is_empty(self._row.get(name))), "")
        given = parsed(self._take(name)) if name else []
        return list(map(described_tool, [given] if isinstance(given, Mapping) else read_list(given, name)))

    def _variables(self) -> Mapping[str, Any]:
        given = parsed(self._take(VARIABLES))
        if not (is_empty(given) or isinstance(given, Mapping)):
            raise BadRowError(f"has no object in '{VARIABLES}'; write it as one")
        return given if isinstance(given, Mapping) else {}

    def _turns(self, name: str) -> list[Turn]:
        return read_turns(self._take(name), name, self._remarks)

    def _context_and_taught(self) -> tuple[list[Turn], list[Turn]]:
        """Return the turns of the row: first those that are only given, then those whose answers count."""
        row = self._row
        for name in TURN_LISTS:
            if row.get(name) not in (None, ""):
                return [], self._turns(name)
        pairs = [
            pair for pair in QUESTION_AND_ANSWER + FURTHER_QUESTION_AND_ANSWER if pair[0] in row and pair[1] in row
        ]
        if not pairs:
            raise NullError(f"has nothing in '{next(name for name in TURN_LISTS if name in row)}'; add its turns")
        question, answer = next((pair for pair in pairs if row[pair[1]] is not None), pairs[0])
        is_alpaca = question == "instruction" and not any(turns_in(row[name]) for name in (question, answer))
        if is_alpaca:
            prompt = [new_turn("user", read_text(self._take(question), f"'{question}'"))]
        else:
            prompt = self._side(question, "user")
        completion = [self._cell(answer, "assistant")] if is_alpaca else self._side(answer, "assistant")
        if [turn["role"] for turn in prompt] != ["user"]:
            return prompt, completion
        if completion[0]["role"] == "user" and completion[0]["content"] == prompt[0]["content"]:
            return [], completion  # it is the whole conversation
        if question not in ("prompt", *INPUTS):
            prompt[0]["content"] = "\n\n".join(filter(None, (prompt[0]["content"], self._first_text(INPUTS))))
        return [], [*self._history(), *prompt, *completion]

    def _side(self, name: str, role: str) -> list[Turn]:
        """Return a prompt or a completion, which is a text, a turn or a list of turns."""
        value = printed_turns(self._take(name), name)
        given = value if isinstance(value, list) else [value]
        if any(isinstance(one, Mapping) and ("role" in one or "from" in one) for one in given):
            return read_turns(given, name, self._remarks)
        return [self._cell(name, role)]

    def _cell(self, name: str, role: str) -> Turn:
        """Return the text of a field as a turn. An empty cell is no answer: it would teach the model to say nothing."""
        value = self._take(name)
        if isinstance(value, list) and sum(isinstance(one, str) for one in value) > 1 and name.startswith("answer"):
            raise BadRowError(f"has several texts in '{name}'; choose one, as in data.field=question,{name}.0")
        if role == "user" and shows_picture({"content": value}):
            raise LeftOutError(f"with a picture in '{name}'")
        text = plain_text(read_text(value, f"'{name}'"), self._remarks)
        return new_turn(role, text) | {"weight": bool(text.strip())}

    def _history(self) -> list[Turn]:
        """Return the earlier questions and answers of the row, as Alpaca's and ChatGLM's shapes have them."""
        pairs = read_list(self._take("history") or [], "history")
        if not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in pairs):
            raise BadRowError("has a 'history' that is no list of [question, answer]; repair it")
        said = (zip(("user", "assistant"), pair, strict=True) for pair in pairs)
        return [new_turn(role, read_text(text, "'history'")) for pair in said for role, text in pair]

    def _first_text(self, names: tuple[str, ...]) -> str:
        """Return the text of the first of these optional fields that has any."""
        given = (name for name in names if self._row.get(name) is not None and self._row[name] == self._row[name])
        return next((text for name in given if (text := read_text(self._take(name), f"'{name}'")).strip()), "")


def printed_turns(value: object, name: str) -> object:
    """Return the turn or the list that a table's cell has; any other value as it is. Raises BadRowError."""
    if not (isinstance(value, str) and looks_like_turns(value)):
        return parsed_list(value)
    found = parsed(value)
    if isinstance(found, str):
        raise BadRowError(f"has printed turns in '{name}' that cannot be read; write them as a JSON array")
    return found if isinstance(found, list) or turns_in([found]) else value
