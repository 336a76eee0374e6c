"""Recognises rows that a chat template has written already, so that their special tokens are read as such."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice

from orchestrator.data.corpus.conversations import MAX_CONVERSATION_BYTES, Conversation, Document
from orchestrator.data.corpus.turns import new_turn
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.tokens.chat_template import TemplateError
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer

_OPENS_TURN = re.compile(r"im_start|start_header|start_of_turn|user|system|^\[INST", re.IGNORECASE)
_MARKUP = re.compile(r"<[^<>\s]{1,40}>|\[[A-Z_]{1,24}\]")
_EXAMINED = 16
"""The first documents decide whether the texts of a source are conversations."""


def begin_written(documents: Iterable[Document], tokenizer: Tokenizer) -> bool:
    """Whether the texts of a corpus are conversations that a template has written. It reads the first documents."""
    if not isinstance(tokenizer, SubwordTokenizer):
        return False
    opening = _opening(tokenizer)
    first = list(islice(documents, _EXAMINED))
    texts = (one[:200].decode(errors="ignore") for one in first if isinstance(one, bytes))
    return 2 * sum(bool(opening.match(text)) for text in texts) >= len(first)


def with_written_rows(
    documents: Iterable[Document], tokenizer: SubwordTokenizer, notes: Notes, are_written: bool | None = None
) -> Iterator[Document]:
    """Yield the documents. Texts and prompts that begin as the template does become conversations that are written.

    `are_written` is for a part of a corpus: the result of `begin_written` for the whole.
    """
    opening = _opening(tokenizer)
    rest = iter(documents)
    first = list(islice(rest, _EXAMINED))
    if are_written is None:
        are_written = begin_written(first, tokenizer)
    for number, document in enumerate(chain(first, rest), start=1):
        if isinstance(document, Conversation):
            roles = [turn["role"] for turn in document.messages]
            if roles == ["user", "assistant"] and opening.match(document.messages[0]["content"]):
                notes.add(Topic.WRITTEN, "only their completions count")
                yield replace(document, is_written=True)
                continue
        elif are_written:
            if len(document) > MAX_CONVERSATION_BYTES:
                raise DataError(
                    f"Document {number} is written in a chat template, and is above the limit of "
                    f"{MAX_CONVERSATION_BYTES >> 20} MiB for one conversation; give each conversation a row of its own."
                )
            notes.add(Topic.WRITTEN, "all their tokens count; to learn only the answers, give them as 'messages'")
            turn = new_turn("assistant", document.decode("utf-8", "replace"))
            yield Conversation([turn], [0], None, f"document {number}", is_written=True)
            continue
        yield document


def _opening(tokenizer: SubwordTokenizer) -> re.Pattern[str]:
    """Return a pattern for how a conversation begins: with the mark of a turn, perhaps after the first token."""
    marks = {name for name in tokenizer.added.values() if _OPENS_TURN.search(name) and _MARKUP.fullmatch(name)}
    first = tokenizer.special_tokens.get("bos_token", "")
    leads = []
    if tokenizer.settings.get("chat_template"):
        with suppress(TemplateError):
            template = ChatTokenizer(tokenizer).template
            for roles in (["user"], ["system", "user"]):
                text = template.render([new_turn(role, "\0") for role in roles]).lstrip().removeprefix(first).lstrip()
                marks |= {found[0]} if (found := _MARKUP.match(text)) else set()
                leads += (
                    [re.escape(first) + "."] if text.startswith("\0") and tokenizer.beginning is None and first else []
                )
    turn = f"(?:{re.escape(first)}\\s*)?(?:{'|'.join(map(re.escape, sorted(marks))) or '(?!)'})"
    return re.compile(rf"\s*(?:{'|'.join([turn, *leads])})")
