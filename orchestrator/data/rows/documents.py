"""The kinds of documents that a corpus yields: texts, conversations, and rows with columns or token ids.

Legend: L the tokens of a row, K the numbers that a column has for each token.

A *column* is a named number, or a number for each token, that a custom loss asks for, such as a row's weight. A token
*counts* if the loss is computed on it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy.typing as npt

from orchestrator.data.notes import Topic

MAX_CONVERSATION_BYTES = 2 * 2**20
"""A conversation is encoded whole, which takes about 200 times its size."""

Numbers = npt.NDArray[Any]
Values = Mapping[str, Numbers]
"""A row's columns by name. Each has the shape [], [L] or [L, K]."""
Turn = dict[str, Any]
Remarks = set[tuple[Topic, str]]
"""What the start of a run should report about a row, as topics and kinds of `Notes`."""


@dataclass(frozen=True, eq=False)
class TokenRow:
    """A row that has token ids in place of a text."""

    ids: Numbers
    """Shape [L], as `<i4` and without padding. A token that does not count is `~id`."""
    place: str
    """File and row, for error messages."""
    columns: Values

    def __bytes__(self) -> bytes:
        """Return its content, which is the same whatever format the row had."""
        return self.ids.tobytes()


@dataclass(frozen=True, eq=False)
class TextRow:
    """A text with columns. It is a sample of its own, so that the columns apply to its tokens and to no others."""

    text: bytes
    place: str
    columns: Values

    def __bytes__(self) -> bytes:
        """Return its text."""
        return self.text


@dataclass(frozen=True)
class Conversation:
    """A row that has turns. An extension reads and encodes such rows; see `conversation_shapes.py`."""

    messages: list[Turn]
    """Each has a `role` (system, user, assistant or tool) and a text as its `content`."""
    answers: list[int]
    """Numbers of the messages that the model is to learn."""
    tools: list[Any] | None
    """Descriptions of the functions that answers may call."""
    place: str
    """File and line, for error messages."""
    variables: dict[str, Any] | None = None
    """The row's `chat_template_kwargs`."""
    remarks: frozenset[tuple[Topic, str]] = frozenset()
    """What the start of a run should report about the row."""
    is_written: bool = False
    """Whether the contents, one after the other, are what a chat template has written."""
    columns: Values = field(default_factory=dict, compare=False)
    """The row's values of the columns that the loss asks for."""

    def __bytes__(self) -> bytes:
        """Return its content, which is the same whatever shape and format the row had."""
        return json.dumps([self.messages, self.answers, self.tools, *filter(None, [self.variables])]).encode()

    def text(self) -> bytes:
        """Return what is said, as UTF-8, to train a vocabulary on."""
        return "".join(f"{turn['role'].capitalize()}:\n{turn['content']}\n" for turn in self.messages).encode()


Document = bytes | Conversation | TextRow | TokenRow


def new_turn(role: str, content: str) -> Turn:
    """Return a turn that has only a text."""
    return {"role": role, "content": content}
