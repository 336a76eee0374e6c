"""Reads the turns of a conversation, as the usual formats write them.

Trainers also have keys by which they say that a row, a turn or a part is not to be learned, or that it has other media.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from itertools import pairwise
from typing import Any

from orchestrator.conversations.markup import MARKUP, without_details
from orchestrator.conversations.tool_calls import calls_in
from orchestrator.data.errors import LeftOutError
from orchestrator.data.notes import Topic
from orchestrator.data.rows.conversation_shapes import LEARNS, MEDIA, SKIPS
from orchestrator.data.rows.documents import Remarks, Turn, new_turn
from orchestrator.data.rows.embedded_pictures import PICTURES, without_pictures
from orchestrator.data.rows.empty_values import ignored, is_empty
from orchestrator.data.rows.printed_values import parsed

UNSEEN = "that follows an attached picture or file"
_CALLERS = ("function_call", "tool_call", "tool_calls")
"""Speakers whose whole text is a call, and keys of a turn that have calls."""
_ROLES = {
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "bot", "model", "ai", *_CALLERS), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "function_response", "tool_response", "observation", "ipython"), "tool"),
}
_READ_KEYS = ("role", "from", "content", "value", "weight", *_CALLERS)
"""The template gets the other keys of a turn as they are."""
_TEXT_KEYS = ("text", "value", "content")
_TEXT_TYPES = (None, "text", "input_text", "output_text")

DETAILS = frozenset(("train_detail", "train_details", "training_detail"))
"""The keys that have a list of such marks for ranges of a turn's characters."""
_SHOWN_PICTURE = re.compile(r"\]\(data:image/[\w.+-]+;base64,[A-Za-z0-9+/]{64}")
_QUOTE = "['\"\u2018\u2019\u201c\u201d]"
"""Office programs make quotes curly."""
_PRINTED_TURNS = re.compile(rf"\s*(?:array\()?\[?\s*\{{\s*{_QUOTE}")
_TURN_KEY = re.compile(rf"{_QUOTE}(role|content|from|value){_QUOTE}\s*:")
_TRUTHS = dict.fromkeys(("true", "1", "1.0", "yes"), True) | dict.fromkeys(("false", "0", "0.0", "no"), False)


class BadRowError(Exception):
    """Says what is wrong with a row, as the rest of a sentence that begins with its place."""


class NullError(BadRowError):
    """What is wrong is a null."""


def read_turns(value: object, name: str, remarks: Remarks) -> list[Turn]:
    """Return the turns in a field. Each has a `weight`, which says whether it may be learned."""
    turns: list[Turn] = []
    was_call = False
    has_picture = False
    for number, given in enumerate(read_list(value, name), start=1):
        read = _turn(given if isinstance(given, Mapping) else {}, f"turn {number} of '{name}'", remarks)
        if has_picture and read[-1]["role"] == "assistant":
            read[-1]["weight"] = False
            remarks.add((Topic.UNLEARNED, UNSEEN))
        has_picture |= read[-1]["role"] == "user" and shows_picture(given)
        is_call = _speaker(given) in _CALLERS
        if is_call and was_call and turns[-1]["weight"] == read[-1]["weight"]:  # calls that are made together
            turns[-1]["tool_calls"] += read[-1]["tool_calls"]
        else:
            turns += read
        was_call = is_call
    return turns


def _speaker(turn: Mapping[str, Any]) -> str:
    return str(turn.get("role") or turn.get("from")).strip().lower()


def _turn(given: Mapping[str, Any], where: str, remarks: Remarks) -> list[Turn]:
    """Return a turn, after the results of tools that are parts of it."""
    turn = {key: one for key, one in given.items() if one is not None}  # in Parquet, each has the keys of all
    if (speaker := turn.get("role", turn.get("from"))) is None:
        raise BadRowError(f"has no role in {where}; write it as an object with 'role' and 'content'")
    if (role := _ROLES.get(_speaker(turn))) is None:
        raise BadRowError(f"has the role {str(speaker)[:40]!r} in {where}; use system, user, assistant or tool")
    if turn.get("weight", 1) not in (0, 1):
        raise BadRowError(f"has a weight other than 0 and 1 in {where}; use one of these")
    if not {"content", "value", *_CALLERS} & given.keys():
        raise BadRowError(f"has no 'content' in {where}; give its text that name")
    check_media(turn)
    content = turn.get("content", turn.get("value"))
    marks = marks_in(turn)
    calls = [turn[key] for key in _CALLERS if not is_empty(turn.get(key))][:1]
    others = {key: one for key, one in turn.items() if key not in _READ_KEYS and one != []}
    results: list[Turn] = []
    if _speaker(turn) in _CALLERS and not calls:
        content, calls = "", [content]
    elif role == "tool" and _is_data(content):
        content = json.dumps(content, ensure_ascii=False, default=str)
    elif isinstance(content, list):
        content, results = _parts(content, calls, others, where, remarks)
        marks |= {
            key: False
            for one in content
            if isinstance(one, Mapping)
            for key, is_on in marks_in(one).items()
            if not is_on
        }
    try:
        others |= {"tool_calls": [call for one in calls for call in calls_in(one)]} if calls else {}
    except ValueError as error:
        raise BadRowError(f"has {error} in {where}; repair it") from None
    text = read_text("" if content is None and calls else content, where)
    if role == "assistant":
        text = _plain_answer(text, others, remarks)
    text = plain_text(text, remarks)
    for key, is_learned in marks.items():
        if role == "assistant" and not is_learned:
            remarks.add((Topic.UNLEARNED, f"that '{key}' marks as not to be learned, in whole or in part"))
        elif role != "assistant" and is_learned:  # only answers are learned
            remarks.add((Topic.IGNORED, f"'{key}' of a turn that is no answer"))
    whole = new_turn(role, text) | {key: others[key] for key in sorted(others, key=str)}
    return results if results and not text else [*results, whole | {"weight": all(marks.values())}]


def _plain_answer(text: str, others: Turn, remarks: Remarks) -> str:
    """Return an answer without Open WebUI's markup, and move its reasoning to the other keys of its turn."""
    plain, reasoning = without_details(text)
    if plain != text:
        remarks.add((Topic.REMOVED, MARKUP))
    if reasoning:
        others.setdefault("reasoning_content", reasoning)
    return plain


def plain_text(text: str, remarks: Remarks) -> str:
    """Return the text of a turn without embedded pictures."""
    plain, count = without_pictures(text.encode("utf-8", "surrogatepass"))
    if not count:
        return text
    remarks.add((Topic.REMOVED, PICTURES))
    return plain.decode("utf-8", "surrogatepass").strip()


def _is_data(content: object) -> bool:
    """Whether a tool's result is a JSON value, and not a list of parts."""
    if isinstance(content, list):
        return not content or not all(
            isinstance(one, str) or (isinstance(one, Mapping) and {"type", "text"} & one.keys()) for one in content
        )
    return isinstance(content, Mapping)


def _parts(
    parts: list[Any], calls: list[Any], others: Turn, where: str, remarks: Remarks
) -> tuple[list[Any], list[Turn]]:
    """Move calls and reasoning out of a list of parts. Return the other parts, and the results of tools as turns."""
    rest = []
    results = []
    for part in parts:
        kind = part.get("type") if isinstance(part, Mapping) else None
        if kind in ("tool_use", *_CALLERS):
            calls.append(part if part.get("name") or part.get("function") else part.get(kind) or part.get("value"))
        elif kind == "tool_result":
            id = {"tool_call_id": part["tool_use_id"]} if part.get("tool_use_id") else {}
            results.append(new_turn("tool", read_text(part.get("content") or "", where)) | id)
        elif kind in ("thinking", "reasoning"):
            thought = next((part[key] for key in (kind, *_TEXT_KEYS) if part.get(key)), "")
            others["reasoning_content"] = str(others.get("reasoning_content", "")) + read_text(thought, where)
        else:
            rest.append(part)
            if isinstance(part, Mapping):
                remarks |= ignored(part, {"type", _text_key(part), *marks_in(part)}, " of a part")
    return rest, results


def check_media(thing: Mapping[Any, Any]) -> None:
    """Raise LeftOutError for a row or a turn with other media. Their answers are about what the model cannot see."""
    if key := _medium_in(thing):
        raise LeftOutError(f"with other media than text in '{key}'")


def read_text(value: object, where: str) -> str:
    """Return content that is a text, a number, or a list of parts with text."""
    if isinstance(value, str):
        return value
    if isinstance(value, int | float) and value == value:  # NaN stands for an empty cell
        return json.dumps(value)
    if not isinstance(value, list):
        raise (NullError if value is None or value != value else BadRowError)(f"has no text in {where}; add it")
    for part in value:
        if isinstance(part, Mapping) and part.get("type") in _TEXT_TYPES and not (_text_key(part) or _medium_in(part)):
            raise BadRowError(f"has a part without the key 'text' in {where}; give its text that name")
        if not isinstance(part, str) and not (isinstance(part, Mapping) and _text_key(part)):
            raise BadRowError(f"has a part that is no text, such as an image, in {where}; take it out")
    for one, other in pairwise(value):
        # Lines or sentences of one text have a space between them.
        if isinstance(one, str) and isinstance(other, str) and one[-1:].strip() and other[:1].strip():
            raise BadRowError(f"has several texts in {where}; choose one or join them")
    return "".join(part if isinstance(part, str) else part[_text_key(part)] for part in value)


def _text_key(part: Mapping[Any, Any]) -> str:
    if part.get("type") not in _TEXT_TYPES:
        return "text" if part.get("text") and isinstance(part["text"], str) and not _medium_in(part) else ""
    return next((key for key in _TEXT_KEYS if isinstance(part.get(key), str)), "")


def read_list(value: object, name: str) -> list[Any]:
    """Return the list in a field. A table's cell has it as text."""
    if not isinstance(found := parsed(value, "["), list):
        raise BadRowError(f"has no list in '{name}'; write it as a JSON array")
    return found


def marks_in(thing: Mapping[Any, Any]) -> dict[str, bool]:
    """Return the keys that say whether to learn something, with what they say. Other values than truths say nothing."""
    found = {}
    for key, value in thing.items():
        if key in DETAILS and isinstance(value, list):
            found[key] = all(all(marks_in(one).values()) for one in value if isinstance(one, Mapping))
        elif (key in LEARNS or key in SKIPS) and (truth := _TRUTHS.get(str(value).strip().lower())) is not None:
            found[key] = truth == (key in LEARNS)
    return found


def _medium_in(thing: Mapping[Any, Any]) -> str:
    """Return a key that brings an image, a sound or a video, or nothing."""
    return next((key for key, value in thing.items() if key in MEDIA and not is_empty(value)), "")


def shows_picture(turn: Mapping[Any, Any]) -> bool:
    """Whether a turn has a picture among its `files`, as Open WebUI writes them, or in its Markdown."""
    files = turn.get("files")
    for file in files if isinstance(files, list) else ():
        if isinstance(file, Mapping) and any(
            str(file.get(key)).startswith("image") for key in ("type", "content_type")
        ):
            return True
    text = turn.get("content", turn.get("value"))
    return isinstance(text, str) and bool(_SHOWN_PICTURE.search(text))


def looks_like_turns(text: str) -> bool:
    """Whether a text begins as a printed turn or list of turns does, however it goes on."""
    if not _PRINTED_TURNS.match(text):
        return False
    keys = set(_TURN_KEY.findall(text))
    return {"role", "content"} <= keys or {"from", "value"} <= keys
