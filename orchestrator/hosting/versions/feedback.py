"""A member's corrections of answers, and her choices between two. They stay at home until she contributes them.

They are ordinary files of conversations and of pairs, which she can also edit.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from checkpoint.format.hashing import digest
from checkpoint.storage.atomic_file import atomic_write

# In a member's folder.
FOLDER = "chat.feedback"
CORRECTIONS = "corrections.jsonl"
PAIRS = "pairs.jsonl"

MAX_BYTES = 16 << 20


class Feedback:
    """What a member has not sent yet. Its methods raise ValueError and OSError."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / FOLDER

    def files(self) -> list[Path]:
        """Return those that have anything."""
        return [path for path in (self.folder / CORRECTIONS, self.folder / PAIRS) if _lines(path)]

    def add(self, turns: Sequence[Mapping[str, str]], better: str, worse: str | None = None) -> None:
        """Store the answer that a conversation should have had, alone or beside a `worse` one.

        It replaces an earlier judgement of the same conversation.
        """
        if not turns or turns[-1]["role"] != "user" or not better.strip() or better == worse:
            raise ValueError("A judgement needs a question, and an answer that is not empty and not the same.")
        answer = {"role": "assistant", "content": better}
        if worse is None:  # the earlier answers are the model's own, so they are not learned
            context = [{**one, "weight": 0} if one["role"] == "assistant" else dict(one) for one in turns]
            row: dict[str, Any] = {"messages": [*context, answer]}
        else:
            row = {"prompt": list(turns), "chosen": [answer], "rejected": [{"role": "assistant", "content": worse}]}
        path = self.folder / (CORRECTIONS if worse is None else PAIRS)
        earlier = [one for one in _lines(path) if _item(one).get("context") != _item(json.dumps(row))["context"]]
        self._write(path, [*earlier, json.dumps(row, ensure_ascii=False)])

    def items(self) -> list[dict[str, Any]]:
        """Return each judgement with its `name`, `context` and `question`, and its `better` and `worse` answer."""
        return [_item(line) for path in self.files() for line in _lines(path)]

    def drop(self, name: str) -> None:
        """Delete one."""
        for path in self.files():
            self._write(path, [line for line in _lines(path) if _item(line)["name"] != name])

    def mark_sent(self, path: Path, code: str) -> None:
        """Put a file aside once it is contributed, if it is one of these. Later judgements then make a new one."""
        if path.resolve().parent == self.folder.resolve() and path.name in (CORRECTIONS, PAIRS):
            path.replace(self.folder / f"sent-{code}-{path.name}")

    def _write(self, path: Path, lines: Sequence[str]) -> None:
        data = "".join(f"{line}\n" for line in lines).encode(errors="replace")
        if len(data) > MAX_BYTES:
            raise ValueError(f"{path.name} is full. Contribute it first.")
        self.folder.mkdir(mode=0o700, exist_ok=True)
        with atomic_write(path) as file:
            file.write(data)


def _lines(path: Path) -> list[str]:
    with contextlib.suppress(FileNotFoundError):
        return [line for line in path.read_text("utf-8-sig", "replace").split("\n") if line.strip()]
    return []


def _item(line: str) -> dict[str, Any]:
    """A line that somebody has edited beyond recognition is shown as it is, and is kept."""
    item: dict[str, Any] = {"name": digest(line.encode(errors="replace"))[:16], "question": line, "better": ""}
    with contextlib.suppress(ValueError, LookupError, TypeError):
        row = json.loads(line)
        *context, better = row["messages"] if "messages" in row else [*row["prompt"], *row["chosen"]]
        worse = row["rejected"][0]["content"] if "rejected" in row else None
        said = [one["content"] for one in context]
        return item | {"context": said, "question": said[-1], "better": better["content"], "worse": worse}
    return item
