"""Turns a prompt, which is a text or a conversation, into token ids. All ways to generate use this."""

from __future__ import annotations

import datetime
import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from orchestrator.data.tokens.chat_template import Message, TemplateError
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer


class PromptEncoder:
    """Turns prompts into token ids. Its methods may be called in any thread, and raise DataError."""

    def __init__(self, tokenizer: ChatTokenizer) -> None:
        self._tokenizer = tokenizer
        self.subwords = tokenizer.tokenizer.as_subwords()
        names = sorted({*self.subwords.special_names, *tokenizer.special_tokens.values()} - {""}, key=len, reverse=True)
        self._special_names = re.compile(f"({'|'.join(map(re.escape, names)) or '(?!)'})")

    def text_ids(self, text: str) -> list[int]:
        """Return the ids of a text to continue. The name of a special token is that token."""
        separator = self._tokenizer.tokenizer.separator  # documents begin after it
        ids = self._tokenizer.encode(_valid(text)) or ([] if separator is None else [separator])
        if not self._tokenizer.is_document(text):
            return ids
        starts = (place for place, token in enumerate(ids) if token == self._tokenizer.document_start)
        return ids[max(starts, default=0) :]  # a model with document masks has never seen past the last separator

    def chat_ids(
        self,
        messages: Sequence[Message],
        *,
        tools: Sequence[Any] | None = None,
        variables: Mapping[str, Any] | None = None,
        add_generation_prompt: bool = True,
        continues: bool = False,
    ) -> list[int]:
        """Return the ids of a conversation up to where the answer begins, or with `continues` where its last text ends.

        The name of a special token stays text in all that is passed in, so that a message, a tool or a tool's result
        cannot end its turn and write another. The template gets today's date.
        """
        # Replace the names of special tokens in the input by random placeholders, render the template, and then encode
        # the template's own special tokens as tokens, and the restored names as plain text.
        mark = secrets.token_hex(8)
        names = dict[str, int]()

        def hidden(value: Any) -> Any:
            if isinstance(value, str):
                return self._special_names.sub(
                    lambda name: f"{mark}{names.setdefault(name[0], len(names))}x", _valid(value)
                )
            if isinstance(value, Mapping):
                return {hidden(key): hidden(item) for key, item in value.items()}
            return list(map(hidden, value)) if isinstance(value, list | tuple) else value

        turns = hidden(messages)
        now = datetime.datetime.now()
        end = f"{mark}end"
        if continues:
            turns[-1]["content"] += end
        text = self._tokenizer.template.render(
            turns,
            add_generation_prompt=add_generation_prompt and not continues,
            tools=hidden(tools),
            variables={"strftime_now": now.strftime, "date_string": f"{now:%d %b %Y}", **hidden(variables or {})},
        )
        if continues and end not in text:
            raise TemplateError("the chat template leaves the last message out, so it cannot be continued")
        text = text.partition(end)[0]
        if not names:
            return self._tokenizer.encode_with_offsets(text)[0]
        listed = list(names)
        ids = list[int]()
        for number, part in enumerate(self._special_names.split(text)):
            if number % 2:  # the template has written it
                ids += self._tokenizer.encode_with_offsets(part)[0]
            else:
                ids += self.subwords.ids_of(
                    re.sub(rf"{mark}(\d+)x", lambda placeholder: listed[int(placeholder[1])], part)
                )
        return ids


def _valid(text: str) -> str:
    """Replace lone surrogates, which JSON can hold, as when a client has cut a text in an emoji."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
