"""Rows with a chosen and a rejected answer, each as two rows that are ordinary conversations."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from orchestrator.data.corpus.conversations import (
    BESIDE_TURNS,
    Conversation,
    conversation_in,
    preference_fields,
    turns_in,
)
from orchestrator.data.corpus.turns import ignored
from orchestrator.data.errors import DataError

PAIR_FIELD = "chosen and rejected"
"""Takes the place of `data.field` in a preference tuning."""
_PROMPTS = ("prompt", "conversations", "conversation", "messages", "instruction", "question", "input")
_CONTEXT = BESIDE_TURNS - {"label"}
"""The label of a pair often says which answer was shown first."""
_MORE = ("input", "context", "history")
_SPEAKER = re.compile(r"\n\n(Human|Assistant): ?")
"""Begins a turn in transcripts like those of the data set hh-rlhf."""


def no_pair(place: str) -> DataError:
    """Return the error for a row or a file that has no pairs."""
    return DataError(
        f"{place} has no 'chosen' and 'rejected' answer, which train.objective=dpo needs; give each row a prompt and "
        "both answers, or leave that setting out."
    )


def pair_in(row: object, place: str) -> tuple[Conversation, Conversation]:
    """Return the chosen and the rejected conversation of a row. In each, only the answers after the prompt count.

    The prompt is the turns that both have in common. Raises DataError, or NullTextError for a row to leave out.
    """
    if not isinstance(row, Mapping) or (fields := preference_fields(row)) is None:
        raise no_pair(place)
    named = {str(name).strip().lower(): value for name, value in row.items()}
    chosen, rejected = (_conversation(named, field, place) for field in fields)
    both = list(zip(chosen.messages, rejected.messages, strict=False))
    common = next((number for number, (one, other) in enumerate(both) if one != other), len(both) - 1)
    if not common or any(one.messages[common]["role"] != "assistant" for one in (chosen, rejected)):
        raise DataError(
            f"{place} has a '{fields[0]}' and a '{fields[1]}' that are not two answers to the same prompt; repair or "
            "remove the row."
        )
    read = {*fields, *_CONTEXT, *_MORE, next((name for name in _PROMPTS if named.get(name)), "")}
    chosen = replace(chosen, remarks=chosen.remarks | rejected.remarks | ignored(named, read))
    return _after(chosen, common), _after(rejected, common)


def _after(whole: Conversation, first: int) -> Conversation:
    return replace(whole, answers=[number for number in whole.answers if number >= first])


def _conversation(row: Mapping[str, Any], field: str, place: str) -> Conversation:
    context = {name: row[name] for name in _CONTEXT if name in row}

    def parsed(turns: list[Any]) -> Conversation:
        found = conversation_in(context | {"messages": turns}, "", place)
        assert found is not None
        return found

    answer = _turns(row[field], "assistant")
    first = next((turn for turn in parsed(answer).messages if turn["role"] != "system"), None)
    is_whole = first is not None and first["role"] == "user"  # a prompt beside it only repeats its beginning
    return parsed(answer if is_whole else [*_prompt(row, place), *answer])


def _prompt(row: Mapping[str, Any], place: str) -> list[Any]:
    if not (present := [name for name in _PROMPTS if name in row]):
        raise DataError(f"{place} has two answers, but no 'prompt' that they answer; add it, or remove the row.")
    name = next((name for name in present if row[name]), present[0])
    turns = _turns(row[name] or None, "user")
    more = {key: row[key] for key in _MORE if row.get(key) and key != name}
    if not more or turns != [{"role": "user", "content": row[name]}]:
        return turns
    alpaca = conversation_in({"instruction": row[name], "output": "-", **more}, "", place)
    assert alpaca is not None
    return alpaca.messages[:-1]


def _turns(value: object, role: str) -> list[Any]:
    """Return the turns of a field, which is a text, a transcript, one turn or a list of turns."""
    if isinstance(value, Mapping):
        return [value]
    if isinstance(value, str) and value.startswith("\n\nHuman: ") and "\n\nAssistant:" in value:
        parts = _SPEAKER.split(value.removesuffix("\n\nAssistant:") if role == "user" else value)[1:]
        return [{"role": who, "content": said} for who, said in zip(parts[0::2], parts[1::2], strict=True)]
    if isinstance(value, list) and any(isinstance(one, Mapping) and "role" in one for one in value):
        return value
    return turns_in(value) or [{"role": role, "content": value}]
