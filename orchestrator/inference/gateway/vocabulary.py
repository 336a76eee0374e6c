"""All that a gateway holds of a model: its tokenizer, its chat template, and the ids that end an answer."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from orchestrator.artifacts.export.text_stream import INCOMPLETE
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.prompts import PromptEncoder
from orchestrator.data.tokens.tokenizer import DOCUMENT_START, restore
from orchestrator.inference.gateway.bodies import Body
from orchestrator.inference.gateway.chat_formats import ChatFormat
from orchestrator.inference.gateway.errors import ApiError
from sharding.generation.grammars import MAX_UNPACKED

_DEFAULTS = "tessera_defaults"
"""The key of the sampling defaults, which are packed among the tokenizer's settings."""
NO_TEMPLATE = (
    "This is a base model without a chat template, so it only continues texts: use /v1/completions, or fine-tune it "
    "on conversations."
)


def sampling_defaults(generation_config: Mapping[str, Any]) -> dict[str, Any]:
    """Return those values of a model's generation_config.json that a request could have, too."""
    found: dict[str, Any] = {}
    for name in ("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "presence_penalty", "max_tokens"):
        with contextlib.suppress(ValueError):
            found |= Body.model_validate({name: generation_config.get(name)}).model_dump(exclude_unset=True)
    return found | {"temperature": 0.0} if generation_config.get("do_sample") is False else found


@dataclass(frozen=True)
class Vocabulary:
    """Turns prompts into ids. Its methods may be called in any thread."""

    tokenizer: ChatTokenizer
    end_ids: tuple[int, ...]
    is_chat: bool
    """Whether the model has a chat template of its own, or was trained on conversations."""
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    """What `sampling_defaults` has returned. A request gets these values for the fields that it leaves out."""

    def text_ids(self, text: str, context: int) -> list[int]:
        """Return the ids of a text to continue; the name of a special token is that token. Raises ApiError."""
        self._check_length(len(text), context, "prompt")
        try:
            return self._encoder.text_ids(text)
        except DataError:
            raise ApiError("The model's tokenizer cannot encode this prompt.", param="prompt") from None

    def chat_ids(self, messages: Sequence[Mapping[str, Any]], context: int, **options: Any) -> list[int]:
        """Return the ids of a conversation; `PromptEncoder.chat_ids` has the options. Raises ApiError."""
        if not self.is_chat:
            raise ApiError(NO_TEMPLATE, "no_chat_template", "messages")
        texts = (options.get("tools"), *(one.get(name) for one in messages for name in ("content", "tool_calls")))
        self._check_length(sum(len(str(text or "")) for text in texts), context, "messages")
        try:
            return self._encoder.chat_ids(messages, **options)
        except DataError as error:
            raise ApiError(f"The messages cannot be encoded: {str(error).rstrip('.')}.", param="messages") from None

    def _check_length(self, characters: int, context: int, field: str) -> None:
        """Refuse what cannot fit, before the time for encoding it is spent."""
        if characters > context * self._encoder.subwords.longest_token:
            raise ApiError.too_long(f"{characters:,} characters", context, field)

    @cached_property
    def _encoder(self) -> PromptEncoder:
        return PromptEncoder(self.tokenizer)

    @cached_property
    def form(self) -> ChatFormat:
        """How the model writes reasoning and calls."""
        try:
            return ChatFormat.of(self.tokenizer.template)
        except DataError:  # `chat_ids` says what is wrong with the template
            return ChatFormat()

    @cached_property
    def mark_ids(self) -> dict[str, int]:
        """The marks of that format which are single tokens."""
        names = re.findall(r"<[^<>]+>|\[[A-Z_/]+\]", self.form.marks)
        return {name: ids[0] for name in names if len(ids := self.tokenizer.encode_with_offsets(name)[0]) == 1}

    def decode_with_marks(self, ids: Sequence[int]) -> str:
        """Return the text of ids, without the special tokens that are no marks."""
        marks = self.mark_ids.values()
        decode = self.tokenizer.decode
        if not any(token in marks for token in ids):
            return decode(ids)
        return decode(
            [one for one in ids if one in marks or decode([one]) == decode([one], special=True)], special=True
        )

    def token_text(self, token: int) -> str:
        """Return the text that a token has within a text. Some tokenizers drop a space at the beginning."""
        alone, twice = (self.tokenizer.decode([token] * times, special=True) for times in (1, 2))
        return twice[len(alone) :]

    def token_bytes(self, token: int) -> bytes:
        """Return the bytes of a token, which may be a part of a character. They are empty if they are not known."""
        if INCOMPLETE in self.tokenizer.decode([token], special=True):
            return self._encoder.subwords.partial_bytes(token)
        return self.token_text(token).encode()

    @cached_property
    def special_ids(self) -> dict[str, int]:
        """The names and ids of the special tokens, which a decoded text leaves out."""
        subwords = self._encoder.subwords
        named = zip(subwords.special_names, subwords.special_ids, strict=True)
        return {name: token for name, token in named if name and not self.tokenizer.decode([token])}

    def opens_reasoning(self, prompt: Sequence[int]) -> bool:
        """Whether the model goes on within its reasoning after this prompt."""
        reasoning = self.form.reasoning
        return reasoning is not None and self.tokenizer.decode(prompt[-40:], special=True).rstrip().endswith(
            reasoning.opener
        )

    def pack(self) -> bytes:
        """Return it for a gateway that does not have the model's files."""
        tokenizer = self.tokenizer.tokenizer
        settings = {**tokenizer.settings, **self.tokenizer.document_settings, _DEFAULTS: dict(self.defaults)}
        values = [tokenizer.dump(), settings, self.end_ids, self.is_chat]
        return zlib.compress(json.dumps(values).encode(), 1)

    @classmethod
    def unpack(cls, packed: bytes, tokenizer_hash: str = "") -> Vocabulary:
        """Read what `pack` has returned. Raises DataError, also if it is not the tokenizer with this hash."""
        try:
            dumped, settings, end_ids, is_chat = json.loads(zlib.decompressobj().decompress(packed, MAX_UNPACKED))
            defaults = sampling_defaults(settings.pop(_DEFAULTS, {}))
            tokenizer = restore(dumped, settings)
            if tokenizer_hash not in ("", tokenizer.fingerprint):
                raise ValueError("it is not that of the run")
            chat = ChatTokenizer(tokenizer)
            chat.is_chat = bool(is_chat)
            if settings.get(DOCUMENT_START, -1) >= 0:  # the tokenizer of bytes keeps no settings
                chat.document_start = int(settings[DOCUMENT_START])
            return cls(chat, tuple(map(int, end_ids)), bool(is_chat), defaults)
        except (zlib.error, ValueError, TypeError, AttributeError, RecursionError) as error:
            raise DataError(f"the tokenizer that another participant has sent cannot be used: {error}") from None
