"""Finds the answers in a conversation that a chat template has written.

Few templates mark them with `{% generation %}`. Searching for an answer's text fails when a template trims or rewrites
it, and writing the conversation turn by turn fails when earlier turns look different once later ones follow. So the
conversation is written a second time with a placeholder for each answer. What stands between two placeholders is not
the model's, and is searched in the real text; the answers are the rest.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

import numpy as np

from actors.interface.token_source import Int32
from orchestrator.conversations.lost_pieces import mark_for
from orchestrator.conversations.writer import ConversationWriter
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes
from orchestrator.data.rows.documents import Conversation
from orchestrator.data.tokens.chat_template import TemplateError
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer

Spans = dict[int, tuple[int, int]]
"""Number of a message -> range of its characters in the text."""

# Unicode keeps these for a program's internal use.
_OPEN = "\ufdd0"
_CLOSE = "\ufdd1"

_PLACEHOLDER = re.compile(f"{_OPEN}([0-9]+){_CLOSE}")
_PIECE = 1 << 15
"""Characters of a conversation that are encoded together."""
_GENERATION = re.compile(r"\{%[-+]?\s*generation\b")


@dataclass(frozen=True)
class _Frame:
    """What a template writes around an answer."""

    prompt: str = ""
    """The text between a question and the place where the model begins to write."""
    lead: str = ""
    """The text from the end of `prompt` to the answer's content: a space, or an empty block of reasoning."""
    closing: str = ""
    """After the content, up to and with the token that ends the turn."""


class ConversationEncoder:
    """Writes conversations with a tokenizer's template. Raises DataError when the template is invalid."""

    def __init__(self, tokenizer: ChatTokenizer, notes: Notes | None = None) -> None:
        self._tokenizer = tokenizer
        self._template = tokenizer.template
        self._has_marks = bool(_GENERATION.search(self._template.source + self._template.tool_source))
        self._earlier = self._last = _Frame()
        with suppress(TemplateError):  # then it refuses the rows as well, and their errors have a place
            self._earlier, self._last = self._frames()
        self._writer = ConversationWriter(tokenizer, self._last.closing, notes or Notes())

    def encode(self, conversation: Conversation) -> Int32:
        """Return the ids that `apply_chat_template` gives, shape [n]. Those outside the answers are stored as `~id`.

        An answer is all that the model would write itself, up to and with the end of its turn. Raises DataError.
        """
        return self.encode_batch([conversation])[0]

    def encode_batch(self, conversations: Sequence[Conversation]) -> list[Int32]:
        """Return the ids of each conversation. Those outside the answers are stored as `~id`."""
        written = [self._written(conversation) for conversation in conversations]
        short = self._tokenizer.batch_with_offsets([text for text, _ in written if len(text) <= _PIECE])
        return [
            _counted(spans, [next(short)] if len(text) <= _PIECE else self._in_pieces(text)) for text, spans in written
        ]

    def _in_pieces(self, text: str) -> Iterator[tuple[Any, Any]]:
        """Yield ids and offsets. The library takes longer for each token once a text outgrows the processor's cache."""
        start = 0
        for piece in self._tokenizer.pieces(text, _PIECE):
            ids, offsets = self._tokenizer.encode_with_offsets(piece)
            yield ids, np.array(offsets, np.int64) + start
            start += len(piece)

    def _written(self, given: Conversation) -> tuple[str, list[tuple[int, int]]]:
        """Return the text of a conversation and the ranges of it that count; no text if nothing does."""
        if not given.answers:
            return "", []
        if given.is_written:
            return self._completed(
                "".join(turn["content"] for turn in given.messages[:-1]), given.messages[-1]["content"]
            )
        conversation, text, answers = self._writer.write(given)
        spans = self._spans(conversation, text)
        return text if answers else "", [spans[number] for number in answers if number in spans]

    def _completed(self, prompt: str, answer: str) -> tuple[str, list[tuple[int, int]]]:
        """Give a text that is in the template already the first token and an end token, unless it has them."""
        tokenizer = self._tokenizer
        first = "" if tokenizer.tokenizer.beginning is None else tokenizer.special_tokens["bos_token"]
        prompt = prompt if (prompt + answer).lstrip().startswith(first) else first + prompt
        ends = tuple(tokenizer.decode([token], special=True) for token in tokenizer.stop_ids)
        answer += ends[-1] if ends and not answer.rstrip().endswith(ends) else ""
        return prompt + answer, [(len(prompt), len(prompt + answer))]

    def _spans(self, conversation: Conversation, text: str) -> Spans:
        for find in (self._by_marks, self._by_placeholders, self._by_prefixes):
            with suppress(TemplateError):
                if spans := find(conversation, text):
                    return spans
        raise DataError(
            f"{conversation.place}: the answers cannot be found in what the chat template writes; in a copy of the "
            "model's template, put {% generation %} and {% endgeneration %} around them, and name it in "
            "data.chat_template."
        )

    def _by_marks(self, conversation: Conversation, text: str) -> Spans | None:
        """Take the `{% generation %}` blocks, if there is one for each turn of the assistant."""
        if not self._has_marks:
            return None
        mark = _opening(text)
        pieces = self._writer.render(conversation, around_generation=(mark, mark)).split(mark)
        numbers = _assistant_turns(conversation)
        if "".join(pieces) != text or len(pieces) != 2 * len(numbers) + 1:
            return None
        edges = np.cumsum([len(piece) for piece in pieces]).tolist()
        spans = {}
        for number, start, end in zip(numbers, edges[::2], edges[1::2], strict=False):
            closing = (self._last if number == numbers[-1] else self._earlier).closing
            is_outside = closing not in text[start:end] and text.startswith(closing, end)  # the model must learn to end
            spans[number] = (start, end + len(closing) * is_outside)
        return spans

    def _by_placeholders(self, conversation: Conversation, text: str) -> Spans | None:
        """See the module's description."""
        messages = list(conversation.messages)
        mark = _opening(text)
        for number in _assistant_turns(conversation):
            messages[number] = _placeholder("assistant", number, mark)
        first, *rest = re.split(f"{mark}([0-9]+){_CLOSE}", self._writer.render(conversation, messages))
        before = self._without_lead(first)
        if not text.startswith(before):
            return None
        spans = {}
        start = len(before)
        for place, (name, after) in enumerate(zip(rest[::2], rest[1::2], strict=True), start=1):
            is_last = 2 * place == len(rest)
            closing = next((one.closing for one in (self._last, self._earlier) if after.startswith(one.closing)), "")
            between = after[len(closing) :] if is_last else self._without_lead(after)[len(closing) :]
            if is_last:
                end = len(text) - len(between) if text.endswith(between) else -1
            elif (end := text.find(closing + between, start)) >= 0:
                end += len(closing)
            else:  # a call of a tool may have an ending of its own
                end = text.find(between, start) if between else -1
            if end < start:
                return None
            spans[int(name)] = (start, end)
            start = end + len(between)
        return spans

    def _by_prefixes(self, conversation: Conversation, text: str) -> Spans | None:
        """Write the conversation up to each answer, for templates that refuse a placeholder for a call of a tool."""
        spans = {}
        messages = conversation.messages
        for number in conversation.answers:
            prompt = self._writer.render(conversation, messages[:number], add_generation_prompt=True)
            whole = self._writer.render(conversation, messages[: number + 1])
            if not (text.startswith(whole) and whole.startswith(prompt) and whole != prompt):
                return None
            spans[number] = (len(prompt), len(whole.rstrip()))
        return spans

    def _without_lead(self, before: str) -> str:
        """Return the text before an answer's content up to where the model begins to write."""
        for frame in (self._last, self._earlier):
            if frame.lead and before.endswith(frame.prompt + frame.lead):
                return before.removesuffix(frame.lead)
        return before

    def _frames(self) -> tuple[_Frame, _Frame]:
        """Return the frames of an earlier answer and of the last one, from a conversation of placeholders."""
        messages = [_placeholder(role, number) for number, role in enumerate(("user", "assistant") * 2)]
        prompt = _PLACEHOLDER.split(self._template.render(messages[:1], add_generation_prompt=True))[-1]
        _, *rest = _PLACEHOLDER.split(self._template.render(messages))
        after = {int(name): text for name, text in zip(rest[::2], rest[1::2], strict=True)}

        def frame(number: int, closing: str) -> _Frame:
            before = after.get(number - 1, "")
            shared = _shared_beginning(prompt, before)
            special = self._tokenizer.first_special(closing)
            lead = before[len(shared) :] if shared == prompt else ""
            return _Frame(shared, lead, closing[: special[1]] if special else closing)

        return frame(1, _shared_beginning(after.get(1, ""), after.get(3, ""))), frame(3, after.get(3, ""))


def _counted(spans: Sequence[tuple[int, int]], pieces: Iterable[tuple[Any, Any]]) -> Int32:
    arrays = [(np.array(ids, np.int32), np.asarray(offsets, np.int64).reshape(-1, 2)) for ids, offsets in pieces]
    ids = np.concatenate([one for one, _ in arrays])
    starts, ends = np.concatenate([one for _, one in arrays]).T
    counts = np.zeros(len(ids), np.bool_)
    if spans:
        firsts, lasts = np.array(sorted(spans), np.int64).T
        begun = firsts.searchsorted(ends)  # the spans that begin before a token ends
        counts = (begun > 0) & (np.maximum.accumulate(lasts)[begun - 1] > starts)
    counts[:1] = False  # nothing predicts the first token
    return np.where(counts, ids, ~ids)


def _shared_beginning(one: str, other: str) -> str:
    return "".join(pair[0] for pair in takewhile(lambda pair: pair[0] == pair[1], zip(one, other, strict=False)))


def _assistant_turns(conversation: Conversation) -> list[int]:
    return [number for number, turn in enumerate(conversation.messages) if turn["role"] == "assistant"]


def _opening(text: str) -> str:
    """Return the beginning of a mark that this text does not have."""
    return _OPEN + mark_for(text) if _OPEN in text else _OPEN


def _placeholder(role: str, number: int, opening: str = _OPEN) -> dict[str, str]:
    return {"role": role, "content": f"{opening}{number}{_CLOSE}"}
