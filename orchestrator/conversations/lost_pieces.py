"""Finds what a chat template drops of a conversation.

Searching the result for a piece is not enough, because a short piece may be there by chance. So the conversation is
written once more with a number of its own inside each piece. Trimming and escaping keep these numbers, and are no loss.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from orchestrator.data.rows.documents import Conversation
from orchestrator.data.tokens.chat_template import TemplateError

REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")
CALLS = "calls of tools"
ANSWER = "text of an answer"
REASONING = "reasoning"
_CONTENTS = {"system": "the system prompt", "user": "text of the user", "assistant": ANSWER, "tool": "results of tools"}
_TAG = re.compile(r"(</?[^<>\s]{1,40}>)")
"""Templates cut texts at tags such as </think>, so what is between two tags is a piece."""
_FIRST_WORD = re.compile(r"(?<![/\w])\w+|\S(?=\s*\Z)")
_WORD = re.compile(r"[a-z0-9]+")
_NUMBER_DIGITS = 7
_ESCAPED = 12
"""This many characters may stand for one."""


@dataclass(frozen=True)
class Piece:
    """A text of a conversation."""

    kind: str
    turn: int
    """The number of its message, or -1 for a description of a tool."""
    text: str


def lost_pieces(
    conversation: Conversation, text: str, write: Callable[[Conversation], str]
) -> tuple[list[Piece], list[Piece]]:
    """Return the pieces that `write` has dropped or cut when it made this text, and those that it has kept."""
    pieces: list[Piece] = []
    mark = mark_for(text)

    def marked(value: Any, kind: str, turn: int) -> Any:
        if isinstance(value, Mapping):
            return {key: marked(one, kind, turn) for key, one in value.items()}
        if isinstance(value, list):
            return [marked(one, kind, turn) for one in value]
        if not isinstance(value, str):
            return value
        parts = _TAG.split(value)
        thinks_until = parts.index("</think>") if kind == ANSWER and "</think>" in parts else 0
        for place in range(0, len(parts), 2):
            if word := _FIRST_WORD.search(part := parts[place]):
                parts[place] = f"{part[: word.end()]}{mark}{len(pieces):0{_NUMBER_DIGITS}}{part[word.end() :]}"
                pieces.append(Piece(REASONING if place < thinks_until else kind, turn, part.strip()))
        return "".join(parts)

    def with_marks(thing: Any, keys: tuple[str, ...], kind: str, turn: int) -> Any:
        if not isinstance(thing, Mapping):
            return marked(thing, kind, turn)
        if "function" in thing:
            return {**thing, "function": with_marks(thing["function"], keys, kind, turn)}
        return {key: marked(one, kind, turn) if key in keys else one for key, one in thing.items()}

    turns = []
    for number, given in enumerate(conversation.messages):
        turn = {key: marked(one, REASONING, number) if key in REASONING_KEYS else one for key, one in given.items()}
        turn["content"] = marked(turn.get("content"), _CONTENTS[turn["role"]], number)
        if "tool_calls" in turn:
            turn["tool_calls"] = [with_marks(one, ("name", "arguments"), CALLS, number) for one in turn["tool_calls"]]
        turns.append(turn)
    tools = [with_marks(one, ("name", "description"), "descriptions of tools", -1) for one in conversation.tools or ()]
    try:
        places = _places(write(replace(conversation, messages=turns, tools=tools or None)), mark)
    except TemplateError:  # it looks closely at a name, so only the search below is possible
        places = dict.fromkeys(range(len(pieces)), 0)
    is_kept = [number in places and _is_near(piece.text, text, places[number]) for number, piece in enumerate(pieces)]
    lost = [piece for piece, kept in zip(pieces, is_kept, strict=True) if not kept]
    return lost, [piece for piece, kept in zip(pieces, is_kept, strict=True) if kept]


def mark_for(text: str) -> str:
    """Return digits that a text cannot have, because they come from its hash. No text before them can shift them."""
    hashed = hashlib.blake2b(text.encode("utf-8", "replace"), digest_size=6).digest()
    return f"9{int.from_bytes(hashed):016o}"


def _places(marked: str, mark: str) -> dict[int, int]:
    """Return each number that follows the mark, with its place in the text without marks."""
    first, *rest = marked.split(mark)
    places = {}
    place = len(first)
    for part in rest:
        if part[:_NUMBER_DIGITS].isdecimal():
            places[int(part[:_NUMBER_DIGITS])] = place
        place += len(part) - _NUMBER_DIGITS
    return places


def _is_near(piece: str, text: str, place: int) -> bool:
    """Look where the piece should be first. A search of the whole text for each piece takes quadratic time."""
    reach = _ESCAPED * len(piece)
    return _is_in(piece, text[max(0, place - reach) : place + reach]) or _is_in(piece, text)


def _is_in(piece: str, text: str) -> bool:
    """Whether a text has all words of a piece in their order, whatever is escaped between them."""
    if piece in text:
        return True
    place = 0
    text = text.casefold()
    for word in _WORD.findall(piece.casefold()):
        if (place := text.find(word, place)) < 0:
            return False
        place += len(word)
    return True
