"""Reads a chat of ChatGPT's `conversations.json`: a tree in `mapping`, whose visible branch ends at `current_node`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orchestrator.conversations.markup import MARKUP, without_chatgpt_marks
from orchestrator.conversations.ratings import RATED_DOWN, is_rated_down
from orchestrator.data.chats.assistants import RatedDown
from orchestrator.readers.chats.branch import TOOLS, UNFINISHED, Branch, path_to

_SHOWN = ("text", "multimodal_text")
_MAKERS = ("canmore", "dalle", "image_gen")
"""Tools whose result is the real answer. The text after them only points at it."""
_POINTS = "that only points at a canvas or a picture"
_UNPLACED = "of a chat in which an unknown answer is rated down"


def chatgpt_branch(row: Mapping[Any, Any], rated_down: RatedDown) -> Branch:
    """Return what the user has seen of the chat."""
    nodes = row["mapping"]
    bad = rated_down.get(str(row.get("conversation_id") or row.get("id")), frozenset())
    known = {*nodes, *((node.get("message") or {}).get("id") for node in nodes.values())}
    branch = Branch()
    has_made = False
    for node in path_to(row.get("current_node"), nodes, "parent"):
        if not (message := node.get("message")):
            continue
        role = message["author"]["role"]
        content = message.get("content") or {}
        details = message.get("metadata") or {}
        recipient = message.get("recipient") or "all"
        if details.get("attachments") or any(map(_is_picture, content.get("parts") or ())):
            branch.attach()
        if role == "tool" or recipient != "all":
            has_made |= recipient.startswith(_MAKERS)
            branch.remove(TOOLS)
        elif role == "system" or details.get("is_visually_hidden_from_conversation"):
            continue
        elif content.get("content_type", "text") not in _SHOWN or details.get("is_thinking_preamble_message"):
            branch.remove(MARKUP)
        elif role == "user":
            has_made = False
            branch.say(role, _text(content))
        else:
            flaws = {
                RATED_DOWN: is_rated_down(message) or not bad.isdisjoint((message.get("id"), node.get("id"))),
                _UNPLACED: not bad <= known,
                UNFINISHED: _is_unfinished(message, details),
                _POINTS: has_made,
            }
            text = _text(content)
            flaw = next((flaw for flaw, has_it in flaws.items() if has_it), "")
            branch.answer(branch.cleaned(text, without_chatgpt_marks(text)), flaw=flaw)
    return branch


def _is_picture(part: object) -> bool:
    return isinstance(part, Mapping) and part.get("content_type") == "image_asset_pointer"


def _text(content: Mapping[str, Any]) -> str:
    """A spoken message has its transcript in a part."""
    parts = (part.get("text") if isinstance(part, Mapping) else part for part in content.get("parts") or ())
    return "\n".join(filter(None, parts))


def _is_unfinished(message: Mapping[str, Any], details: Mapping[str, Any]) -> bool:
    is_cut = (details.get("finish_details") or {}).get("type") in ("interrupted", "max_tokens")
    return is_cut or message.get("status") in ("in_progress", "finished_partial_completion")
