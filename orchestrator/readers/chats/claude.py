"""Reads a chat of Claude's `conversations.json`, whose messages are in `chat_messages`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orchestrator.conversations.markup import without_claude_marks
from orchestrator.conversations.ratings import RATED_DOWN, is_rated_down
from orchestrator.data.chats.assistants import RatedDown
from orchestrator.readers.chats.branch import TOOLS, UNFINISHED, Branch, path_to

MESSAGES = "chat_messages"
_PARENT = "parent_message_uuid"
_FILE_TOOLS = ("create_file", "str_replace", "present_files")
_POINTS = "that only points at a changed artifact or a file"


def claude_branch(row: Mapping[Any, Any], rated_down: RatedDown) -> Branch:
    """Return what the user has seen of the chat."""
    branch = Branch()
    for message in _visible(row):
        text = _text(message, branch)
        if message["sender"] == "assistant":
            is_cut = message.get("stop_reason") in ("user_canceled", "max_tokens", "error")
            flaw = RATED_DOWN if is_rated_down(message) else UNFINISHED * is_cut
            if not flaw and any(map(_makes_something_unseen, _blocks(message))):
                flaw = _POINTS
            thoughts = (one.get("thinking") for one in _blocks(message) if one.get("type") == "thinking")
            branch.answer(branch.cleaned(text, without_claude_marks(text)), "\n\n".join(filter(None, thoughts)), flaw)
            continue
        # The export has the text of pasted and attached documents, but only the names of pictures.
        attached = message.get("attachments") or []
        readable = [one for one in attached if one.get("extracted_content")]
        names = {one.get("file_name") for one in readable}
        if len(readable) < len(attached) or any(
            one.get("file_name") not in names for one in message.get("files") or ()
        ):
            branch.attach()
        for part in (*(one["extracted_content"] for one in readable), text):
            branch.say("user", part)
    return branch


def _visible(row: Mapping[Any, Any]) -> list[Any]:
    messages = row[MESSAGES]
    if any(one.get(_PARENT) for one in messages):
        return path_to(row.get("current_leaf_message_uuid"), {one["uuid"]: one for one in messages}, _PARENT)
    # Older exports name no parents. There, an answer that was tried again is followed by the new one.
    following = [one["sender"] for one in messages[1:]] + [""]
    return [one for one, then in zip(messages, following, strict=False) if not one["sender"] == then == "assistant"]


def _blocks(message: Mapping[str, Any]) -> list[Any]:
    content = message.get("content") or []
    return [{"type": "text", "text": content}] if isinstance(content, str) else list(content)


def _makes_something_unseen(block: Mapping[str, Any]) -> bool:
    """Whether a step's result is the real answer, which the message's text then lacks."""
    if block.get("type") != "tool_use":
        return False
    if block.get("name") == "artifacts":
        return not (block.get("input") or {}).get("content")
    return block.get("name") in _FILE_TOOLS


def _text(message: Mapping[str, Any], branch: Branch) -> str:
    """The key `text` has reasoning and placeholders mixed in, so it counts only where there are no blocks."""
    if not (blocks := _blocks(message)):
        return str(message.get("text") or "")
    text = ""
    for block in blocks:
        if block.get("type") == "text":
            text += block.get("text") or ""
        elif block.get("type") == "tool_use":
            artifact = (block.get("input") or {}).get("content") if block.get("name") == "artifacts" else None
            text = "".join(f"{part.strip()}\n\n" for part in (text, artifact) if part)
            branch.remove(TOOLS)
    return text
