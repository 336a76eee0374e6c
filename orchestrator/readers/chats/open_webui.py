"""Reads a row of Open WebUI's export of chats, or of its export of feedback.

A chat has a tree in `history`. A row of feedback has a rating, the id of the answer, and a snapshot of its chat.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orchestrator.conversations.markup import without_details, without_source_numbers
from orchestrator.conversations.ratings import RATED_DOWN, is_down, is_rated_down
from orchestrator.data.chats.assistants import RatedDown, chat_in, is_feedback_row, tree_of
from orchestrator.readers.chats.branch import UNFINISHED, Branch, path_to


def open_webui_branch(row: Mapping[Any, Any], rated_down: RatedDown) -> Branch:
    """Return what the user has seen of a chat. Of a row of feedback, only the rated answer is learned."""
    is_feedback = is_feedback_row(row)
    chat = chat_in(row["snapshot"] or {} if is_feedback else row)
    rated = (row.get("meta") or {}).get("message_id") if is_feedback else None
    messages = _messages(chat, rated)
    branch = Branch()
    branch.say("system", (chat.get("params") or {}).get("system") or chat.get("system") or "")
    for message in messages:
        if message.get("files"):
            branch.attach()
        if message["role"] != "assistant":
            branch.say(message["role"], message.get("content") or "")
            continue
        counts = not is_feedback or message is messages[-1]
        is_bad = is_down(row["data"]) if is_feedback else is_rated_down(message)
        is_cut = bool(message.get("error")) or message.get("done") is False
        written = message.get("content") or _output(message, "message")
        text, reasoning = without_details(written)
        text = without_source_numbers(text) if message.get("sources") or message.get("citations") else text
        flaw = RATED_DOWN if is_bad else UNFINISHED * is_cut
        branch.answer(branch.cleaned(written, text), reasoning or _output(message, "reasoning"), flaw, counts=counts)
    return branch


def _messages(chat: Mapping[Any, Any], rated: object) -> list[Any]:
    """Return the branch that ends with the rated answer, or else the visible one."""
    if tree := tree_of(chat):
        is_lost = rated is not None and rated not in tree
        return [] if is_lost else path_to(rated or chat["history"].get("currentId"), tree, "parentId")
    listed = list(chat.get("messages") or ())
    return listed[: next((at for at, one in enumerate(listed, 1) if rated and one.get("id") == rated), None)]


def _output(message: Mapping[str, Any], kind: str) -> str:
    """Newer versions leave `content` empty, and store the items of OpenAI's Responses API."""
    items = (one for one in message.get("output") or () if one.get("type") == kind)
    return "\n\n".join("".join(part.get("text") or "" for part in one.get("content") or ()) for one in items).strip()
