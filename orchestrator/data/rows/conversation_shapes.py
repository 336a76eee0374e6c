"""Recognises the rows that are conversations or preference pairs, by the names of their fields.

Extensions read such rows. Without them the core refuses these rows, and never learns their JSON as a text.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import product
from typing import Any

from orchestrator.data.errors import DataError
from orchestrator.data.rows.field_paths import matching_names
from orchestrator.data.rows.printed_values import parsed_list

TURN_LISTS = ("messages", "conversations", "conversation")
QUESTION_AND_ANSWER = (
    ("prompt", "completion"),
    ("instruction", "output"),
    ("instruction", "response"),
    ("prompt", "response"),
)
"""Fields of a question and of its answer."""
FURTHER_QUESTION_AND_ANSWER = (
    *product(("prompt", "instruction", "question", "query"), ("answer", "response", "output", "completion")),
    *(("input", "output"), ("input", "response"), ("input", "target"), ("inputs", "targets"), ("problem", "solution")),
    *(("user", "assistant"), ("human", "assistant"), ("questions", "answers"), ("input_text", "output_text")),
)
"""Further fields of a question and its answer. They make a conversation only of a row that lacks `data.field`."""
INPUTS = ("input", "context")
SYSTEM = ("system", "system_prompt")
TOOLS = ("tools", "functions")
VARIABLES = "chat_template_kwargs"
LEARNS = frozenset(
    [
        "weight",
        "label",
        "kto_tag",
        "train",
        "training",
        "trainable",
        "learn",
        "loss",
        "loss_mask",
        "loss_scale",
        "loss_weight",
        "step_loss_mask",
    ]
)
"""The keys whose false value or 0 says that a turn or row is not to be learned."""
SKIPS = frozenset(("mask", "masked"))
"""The keys whose true value says that a turn is not learned."""
MEDIA = frozenset(
    f"{medium}{ending}"
    for medium in ("image", "video", "audio")
    for ending in ("", "s", "_url", "_urls", "_path", "_paths")
)
PREFERENCES = (("chosen", "rejected"), ("chosen_response", "rejected_response"))
"""Fields of a better and of a worse answer."""
BESIDE_TURNS = frozenset((*SYSTEM, *TOOLS, VARIABLES, *LEARNS, *SKIPS, *MEDIA))
"""The fields that are read beside any shape of turns."""
FIELDS = BESIDE_TURNS.union(
    TURN_LISTS, *QUESTION_AND_ANSWER, *FURTHER_QUESTION_AND_ANSWER, *PREFERENCES, INPUTS, ["history"]
)
"""All fields of a row that a conversation is made from."""

PAIR_FIELD = "chosen and rejected"
"""The value that takes the place of `data.field` in preference tuning."""
IS_PREFERENCE = "is preference data"


def turns_in(value: object) -> list[Any] | None:
    """Return the list of turns in a value, which may be a table's cell with a printed list; None if it has none."""
    items = parsed_list(value)
    if not isinstance(items, list):
        return None
    key_sets = (item.keys() for item in items if isinstance(item, Mapping))
    has_turn = any({"role", "content"} <= keys or {"from", "value"} <= keys for keys in key_sets)
    return items if has_turn else None


def field_name(name: Any) -> Any:
    """Return a field's name as it is in FIELDS, if it differs only in letter case or in spaces around it."""
    return plain if isinstance(name, str) and (plain := name.strip().lower()) in FIELDS else name


def has_conversation(names: Mapping[str, Any] | list[str], field: str = "") -> bool:
    """Whether a row or table with these fields has a shape of conversations. `field` is `data.field`."""
    pairs = QUESTION_AND_ANSWER if matching_names(names, field) else QUESTION_AND_ANSWER + FURTHER_QUESTION_AND_ANSWER
    known = set(map(field_name, names))
    return not known.isdisjoint(TURN_LISTS) or any(map(known.issuperset, pairs))


def names_turns(row: Mapping[Any, Any], field: str) -> bool:
    """Whether `data.field` names a list of turns in a row."""
    named = row.get(field)
    return isinstance(named, list) and any(isinstance(turn, Mapping) for turn in named)


def preference_fields(names: Iterable[Any]) -> tuple[str, str] | None:
    """Return the fields of the chosen and of the rejected answer, if a row with these fields has both."""
    return next(filter(set(map(field_name, names)).issuperset, PREFERENCES), None)


def is_preference(place: str, fields: tuple[str, str]) -> DataError:
    """Return the error for a row with two answers in a run that learns single ones."""
    return DataError(
        f"{place} {IS_PREFERENCE}, with a '{fields[0]}' and a '{fields[1]}' answer; set train.objective=dpo, or to "
        f"learn only the first, name the fields of the question and the answer, as in data.field=prompt,{fields[0]}."
    )


def no_pair(place: str) -> DataError:
    """Return the error for a row or a file that has no pairs."""
    return DataError(
        f"{place} has no 'chosen' and 'rejected' answer, which train.objective=dpo needs; give each row a prompt and "
        "both answers, or leave that setting out."
    )
