"""The visible branch of a chat with an assistant, and which of its answers are learned.

An answer is not learned if it is rated down, was stopped or has failed, if it follows a picture or a file that the
model cannot see, or if it only points at something that the assistant has made.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from orchestrator.conversations.markup import MARKUP
from orchestrator.conversations.turns import UNSEEN
from orchestrator.data.notes import Topic

UNFINISHED = "that was stopped or has failed"
TOOLS = "the steps of a chat program's tools"


def path_to(leaf: object, nodes: Mapping[Any, Any], parent_key: str) -> list[Any]:
    """Return the nodes of a tree from its root to `leaf`, or to the last node if there is no such leaf."""
    name = leaf if leaf in nodes else next(reversed(list(nodes)), None)
    path: dict[Any, Any] = {}
    while name in nodes and name not in path:
        path[name] = nodes[name]
        name = nodes[name].get(parent_key)
    return list(reversed(path.values()))


@dataclass
class Branch:
    """Collects the messages of one chat in order."""

    remarks: set[tuple[Topic, str]] = field(default_factory=set)
    """What the start should say about the chat."""
    _turns: list[dict[str, Any]] = field(default_factory=list)
    _has_unseen: bool = False

    def attach(self) -> None:
        """Note something that the model cannot see. Any later answer may be about it, and would teach guessing."""
        self._has_unseen = True

    def remove(self, what: str) -> None:
        """Note that something of the chat is not taken."""
        self.remarks.add((Topic.REMOVED, what))

    def cleaned(self, written: str, plain: str) -> str:
        """Return `plain`, and note if it has lost markup."""
        if plain != written:
            self.remove(MARKUP)
        return plain

    def say(self, role: str, text: str) -> None:
        """Add a message of the user or the system."""
        self._add(role, text)

    def answer(self, text: str, reasoning: str = "", flaw: str = "", *, counts: bool = True) -> None:
        """Add an answer. A `flaw` says why it is not learned, as the rest of "an answer ..."."""
        flaw = flaw or (UNSEEN if self._has_unseen else "")
        if flaw and counts:
            self.remarks.add((Topic.UNLEARNED, flaw))
        is_asked = any(turn["role"] == "user" for turn in self._turns)
        if (turn := self._add("assistant", text)) is None:
            return
        if reasoning:
            turn["reasoning_content"] = reasoning
        if flaw or not counts or not is_asked:
            turn["weight"] = 0

    def _add(self, role: str, text: str) -> dict[str, Any] | None:
        """Messages of one side are joined, since many templates refuse two in a row."""
        if not (text := text.strip()):
            return None
        if self._turns and self._turns[-1]["role"] == role:
            self._turns[-1]["content"] += f"\n\n{text}"
        else:
            self._turns.append({"role": role, "content": text})
        return self._turns[-1]

    def turns(self) -> list[dict[str, Any]]:
        """Return the turns up to the last answer that is learned."""
        learned = (at for at, one in enumerate(self._turns, 1) if one["role"] == "assistant" and "weight" not in one)
        return self._turns[: max(learned, default=0)]
