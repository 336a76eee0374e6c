"""The conversations that a member has had on her page. Each API key has its own."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, Field

from checkpoint.format.hashing import digest
from checkpoint.storage.atomic_file import atomic_write

FOLDER = "chat.conversations"
"""In a member's folder."""
MAX_CONVERSATIONS = 2000


class Answer(BaseModel):
    """What one version has written."""

    model: str = ""
    text: str = ""
    reasoning: str = ""
    note: str = ""
    """Why it has ended early, or what the member has done with it."""


class Exchange(BaseModel):
    """A question and its answers."""

    question: str
    answers: Annotated[list[Answer], Field(max_length=2)]
    chosen: Annotated[int, Field(ge=0, le=1)] = 0
    """The answer with which the conversation goes on."""


class Conversation(BaseModel):
    """All turns of one chat."""

    exchanges: Annotated[list[Exchange], Field(min_length=1)]


class Conversations:
    """Its methods raise ValueError and OSError."""

    def __init__(self, folder: Path, account: str) -> None:
        self._folder = folder / FOLDER / (digest(account.encode())[:16] if account else "own")

    def _path(self, name: str) -> Path:
        if not re.fullmatch("[0-9a-z]{1,32}", name):
            raise ValueError("This is not the name of a conversation.")
        return self._folder / f"{name}.json"

    def titles(self) -> dict[str, str]:
        """Return the first question of each one by its name, the newest first."""
        titles = {}
        for path in sorted(self._folder.glob("*.json"), key=lambda one: -one.stat().st_mtime):
            with contextlib.suppress(ValueError):  # `load` says so for a damaged one
                titles[path.stem] = "(damaged)"
                titles[path.stem] = self.load(path.stem).exchanges[0].question[:80]
        return titles

    def load(self, name: str) -> Conversation:
        """Return one."""
        return Conversation.model_validate_json(self._path(name).read_bytes())

    def save(self, name: str, conversation: Conversation) -> None:
        """Store one."""
        path = self._path(name)
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not path.exists() and len(list(self._folder.iterdir())) >= MAX_CONVERSATIONS:
            raise ValueError(f"There are {MAX_CONVERSATIONS:,} conversations, so this one is not kept. Delete some.")
        with atomic_write(path) as file:
            file.write(conversation.model_dump_json().encode())

    def delete(self, name: str) -> None:
        """Delete one, if it exists."""
        self._path(name).unlink(missing_ok=True)
