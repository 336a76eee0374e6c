"""Rows that are conversations, in the shapes that people use, as turns with `role` and `content`."""

from __future__ import annotations

import ast
import json
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from orchestrator.data.corpus.reading import too_deep
from orchestrator.data.errors import DataError

Turn = dict[str, Any]

MAX_CONVERSATION_BYTES = 2 * 2**20
"""A conversation is encoded whole, which takes about 200 times its size."""
_TURN_LISTS = ("messages", "conversations", "conversation")
_PAIRS = (("prompt", "completion"), ("instruction", "output"), ("instruction", "response"), ("prompt", "response"))
"""Fields of a question and of its answer."""
_INPUTS = ("input", "context")
_SYSTEM = ("system", "system_prompt")
FIELDS = frozenset((*_TURN_LISTS, *sum(_PAIRS, ()), *_INPUTS, *_SYSTEM, "history", "tools"))
"""All fields of a row that a conversation is made from."""
_ROLES = {
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "bot", "model", "function_call"), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "function_response", "observation", "ipython"), "tool"),
}
_READ_KEYS = ("role", "from", "content", "value", "weight")
"""Of a turn. The template gets its other keys as they are."""


@dataclass(frozen=True)
class Conversation:
    """One row."""

    messages: list[Turn]
    """Each has a `role` (system, user, assistant or tool) and a text as its `content`."""
    answers: list[int]
    """Numbers of the messages that the model is to learn."""
    tools: list[Any] | None
    """Descriptions of the functions that answers may call."""
    place: str
    """File and line, for error messages."""

    def __bytes__(self) -> bytes:
        """Return its content, which is the same whatever shape and format the row had."""
        return json.dumps([self.messages, self.answers, self.tools]).encode()

    def text(self) -> bytes:
        """Return what is said, as UTF-8, to train a vocabulary on."""
        return "".join(f"{turn['role'].capitalize()}:\n{turn['content']}\n" for turn in self.messages).encode()


Document = bytes | Conversation


class _BadRowError(Exception):
    """Says what is wrong with a row, as the rest of a sentence that begins with its place."""


class _NullError(_BadRowError):
    """What is wrong is a null."""


class NullTextError(DataError):
    """A text of a conversation is null. Such a row is left out."""


def turns_in(value: object) -> list[Any] | None:
    """Return the list that a value is, or that a table's cell has, if it has turns."""
    found = parsed_list(value)
    if not isinstance(found, list):
        return None
    keys = (one.keys() for one in found if isinstance(one, Mapping))
    return found if any({"role", "content"} <= each or {"from", "value"} <= each for each in keys) else None


def field_name(name: Any) -> Any:
    """Return a field's name as it is in FIELDS, if it differs only in letter case or in spaces around it."""
    return plain if isinstance(name, str) and (plain := name.strip().lower()) in FIELDS else name


def has_conversation(names: Mapping[str, Any] | list[str]) -> bool:
    """Whether a row or table with these fields has a shape of conversations."""
    names = list(map(field_name, names))
    return any(name in names for name in _TURN_LISTS) or any(a in names and b in names for a, b in _PAIRS)


def conversation_in(row: Mapping[Any, Any], field: str, place: str) -> Conversation | None:
    """Return the conversation of a row, None if it has no such shape. `field` may name its list of turns.

    Raises DataError, which begins with `place`, when it has the shape and is not valid.
    """
    named = row.get(field)
    is_named = isinstance(named, list) and any(isinstance(turn, Mapping) for turn in named)
    if not (is_named or has_conversation(row)):
        return None
    row = {field_name(name): value for name, value in row.items()} | dict(row)
    try:
        context, taught = ([], _turns(named, field)) if is_named else _context_and_taught(row)
        turns = [*context, *taught]
        if (system := _first_text(row, _SYSTEM)) and not any(turn["role"] == "system" for turn in turns):
            turns.insert(0, _turn("system", system))
        answers = [
            number
            for number, turn in enumerate(turns)
            if turn.pop("weight", 1) and turn["role"] == "assistant" and number >= len(turns) - len(taught)
        ]
        tools = _list(row["tools"], "tools") if row.get("tools") else None
        # Tokenizers refuse half a surrogate pair, which JSON allows. Parquet has values that JSON lacks.
        written = json.dumps([turns, tools], ensure_ascii=False, default=str).encode("utf-8", "replace")
        if len(written) > MAX_CONVERSATION_BYTES:
            raise _BadRowError(f"is a conversation above the limit of {MAX_CONVERSATION_BYTES >> 20} MiB; shorten it")
        plain = json.loads(written)
    except _BadRowError as error:
        kind = NullTextError if isinstance(error, _NullError) else DataError
        raise kind(f"{place} {error}, or remove the row.") from None
    except RecursionError:
        raise too_deep(place) from None
    return Conversation(plain[0], answers, plain[1] or None, place)


def _context_and_taught(row: Mapping[str, Any]) -> tuple[list[Turn], list[Turn]]:
    """Return the turns of a row: first those that are only given, then those whose answers count."""
    for name in _TURN_LISTS:
        if row.get(name) not in (None, ""):
            return [], _turns(row[name], name)
    pairs = [pair for pair in _PAIRS if pair[0] in row and pair[1] in row]
    if not pairs:
        raise _NullError(f"has nothing in '{next(name for name in _TURN_LISTS if name in row)}'; add its turns")
    question, answer = next((pair for pair in pairs if row[pair[1]] is not None), pairs[0])
    if question == "prompt":
        prompt, completion = _side(row, question, "user"), _side(row, answer, "assistant")
        is_question = [turn["role"] for turn in prompt] == ["user"]
        return ([], [*_history(row), *prompt, *completion]) if is_question else (prompt, completion)
    asked = "\n\n".join(filter(None, (_text(row[question], f"'{question}'"), _first_text(row, _INPUTS))))
    return [], [*_history(row), _turn("user", asked), _cell(row, answer, "assistant")]


def _side(row: Mapping[str, Any], name: str, role: str) -> list[Turn]:
    """Return a prompt or a completion, which is a text or a list of turns."""
    value = parsed_list(row[name])
    if isinstance(value, list) and any(isinstance(one, Mapping) and ("role" in one or "from" in one) for one in value):
        return _turns(value, name)
    return [_cell(row, name, role)]


def _cell(row: Mapping[str, Any], name: str, role: str) -> Turn:
    """Return the text of a field as a turn. An empty cell is no answer: it would teach the model to say nothing."""
    text = _text(row[name], f"'{name}'")
    return _turn(role, text) | {"weight": bool(text.strip())}


def _history(row: Mapping[str, Any]) -> list[Turn]:
    """Return the earlier questions and answers of a row, as Alpaca's and ChatGLM's shapes have them."""
    pairs = _list(row.get("history") or [], "history")
    if not all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in pairs):
        raise _BadRowError("has a 'history' that is no list of [question, answer]; repair it")
    roles = ("user", "assistant")
    return [_turn(role, _text(said, "'history'")) for pair in pairs for role, said in zip(roles, pair, strict=True)]


def _turns(value: object, name: str) -> list[Turn]:
    turns = []
    for number, given in enumerate(_list(value, name), start=1):
        where = f"turn {number} of '{name}'"
        # In Parquet and datasets, every turn has the keys of all turns.
        turn = {key: one for key, one in given.items() if one is not None} if isinstance(given, Mapping) else {}
        speaker = turn.get("role", turn.get("from"))
        if speaker is None:
            raise _BadRowError(f"has no role in {where}; write it as an object with 'role' and 'content'")
        role = _ROLES.get(str(speaker).strip().lower())
        if role is None:
            raise _BadRowError(f"has the role {str(speaker)[:40]!r} in {where}; use system, user, assistant or tool")
        if turn.get("weight", 1) not in (0, 1):
            raise _BadRowError(f"has a weight other than 0 and 1 in {where}; use one of these")
        if not {"content", "value", "tool_calls"} & given.keys():
            raise _BadRowError(f"has no 'content' in {where}; give its text that name")
        content = _text(turn.get("content", turn.get("value", "" if turn.get("tool_calls") else None)), where)
        others = {key: turn[key] for key in sorted(turn, key=str) if key not in _READ_KEYS and turn[key] != []}
        turns.append(_turn(role, content) | others | {"weight": turn.get("weight", 1)})
    return turns


def _turn(role: str, content: str) -> Turn:
    return {"role": role, "content": content}


def _first_text(row: Mapping[str, Any], names: tuple[str, ...]) -> str:
    """Return the text of the first of these optional fields that has any. pandas writes NaN for an empty cell."""
    given = (name for name in names if row.get(name) is not None and row[name] == row[name])
    return next((text for name in given if (text := _text(row[name], f"'{name}'")).strip()), "")


def _text(value: object, where: str) -> str:
    """Return content that is a text, a number, or a list of parts with text."""
    if isinstance(value, str):
        return value
    if isinstance(value, int | float) and value == value:  # NaN stands for an empty cell
        return json.dumps(value)
    if not isinstance(value, list):
        raise (_NullError if value is None or value != value else _BadRowError)(f"has no text in {where}; add it")
    parts = [part.get("text") if isinstance(part, Mapping) else part for part in value]
    if not all(isinstance(part, str) for part in parts):
        raise _BadRowError(f"has a part that is no text, such as an image, in {where}; take it out")
    return "".join(map(str, parts))


def _list(value: object, name: str) -> list[Any]:
    if not isinstance(found := parsed_list(value), list):
        raise _BadRowError(f"has no list in '{name}'; write it as a JSON array")
    return found


def parsed_list(value: object) -> object:
    """Return the list that a table's cell has as JSON, or as pandas writes it; any other value as it is."""
    if not (isinstance(value, str) and value.lstrip().startswith("[")):
        return value
    for parse in (json.loads, _python_literal):
        try:
            return parse(value.strip())
        except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            continue
    return value


def _python_literal(text: str) -> object:
    with warnings.catch_warnings(action="ignore"):  # Python warns about odd escapes in users' text
        return ast.literal_eval(text)
