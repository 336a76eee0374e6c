"""Turns an exported chat into the conversation that is learned."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from orchestrator.conversations.conversation_rows import TooLongError
from orchestrator.data.chats.assistants import CHATGPT, CLAUDE, OPEN_WEBUI, RatedDown
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.documents import Document, Turn
from orchestrator.data.rows.rows import documents_in
from orchestrator.readers.chats.branch import Branch
from orchestrator.readers.chats.chatgpt import chatgpt_branch
from orchestrator.readers.chats.claude import claude_branch
from orchestrator.readers.chats.open_webui import open_webui_branch

_BRANCH_READERS: dict[str, Callable[[Mapping[Any, Any], RatedDown], Branch]] = {
    CHATGPT: chatgpt_branch,
    CLAUDE: claude_branch,
    OPEN_WEBUI: open_webui_branch,
}


def read_chat(
    row: Mapping[Any, Any], assistant: str, place: str, notes: Notes, rated_down: RatedDown
) -> Iterator[Document]:
    """Yield the visible branch of a row that an assistant has exported. Raises DataError."""
    try:
        branch = _BRANCH_READERS[assistant](row, rated_down)
    except (AttributeError, KeyError, TypeError) as error:
        raise DataError(
            f"{place} is not as {assistant} writes a chat ({type(error).__name__}: {error}); export it again, or "
            "remove it."
        ) from error
    notes.add_all({*branch.remarks, (Topic.EXPORTED, assistant)}, os.path.basename(place))
    yield from exported_documents(branch.turns(), place, notes)


def exported_documents(turns: list[Turn], place: str, notes: Notes) -> Iterator[Document]:
    """Yield the conversation of an export. Nobody edits those, so one that cannot be learned is only counted."""
    if not turns:
        notes.add(Topic.SKIPPED, "without an answer to learn", os.path.basename(place))
        return
    try:
        yield from documents_in({"messages": turns}, "", place, notes)
    except TooLongError:
        notes.add(Topic.SKIPPED, "above the limit of a conversation", os.path.basename(place))
