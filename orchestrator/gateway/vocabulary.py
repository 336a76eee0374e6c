"""All that a gateway holds of a model: its tokenizer, its chat template, and the ids that end an answer."""

from __future__ import annotations

import json
import re
import secrets
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

from actors.serving.requests import Reason
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, restore
from orchestrator.gateway.errors import ApiError

MAX_UNPACKED = 128 << 20
"""Bytes. The files of large vocabularies have about 30 MB."""
NO_TEMPLATE = (
    "This is a base model without a chat template, so it only continues texts: use /v1/completions, or fine-tune it "
    "on conversations."
)


@dataclass(frozen=True)
class Vocabulary:
    """Turns prompts into ids. Its methods may be called in any thread."""

    tokenizer: ChatTokenizer
    end_ids: tuple[int, ...]
    is_chat: bool
    """Whether the model has a chat template of its own, or was trained on conversations."""

    def text_ids(self, text: str, context: int) -> list[int]:
        """Return the ids of a text to continue; the name of a special token is that token. Raises ApiError."""
        self._check_length(len(text), context, "prompt")
        try:
            ids = self.tokenizer.encode(_valid(text))
        except DataError:
            raise ApiError("The model's tokenizer cannot encode this prompt.", param="prompt") from None
        separator = self.tokenizer.tokenizer.separator  # documents begin after it
        return ids or ([] if separator is None else [separator])

    def chat_ids(self, messages: Sequence[Mapping[str, str]], context: int) -> list[int]:
        """Return the ids of a conversation, up to where the answer begins. Raises ApiError.

        The name of a special token in a message stays text, so that a message cannot end its turn and write another.
        """
        if not self.is_chat:
            raise ApiError(NO_TEMPLATE, "no_chat_template", "messages")
        self._check_length(sum(len(message["content"]) for message in messages), context, "messages")
        mark, hidden = secrets.token_hex(8), dict[str, int]()

        def hide(name: re.Match[str]) -> str:
            return f"{mark}{hidden.setdefault(name[0], len(hidden))}x"

        turns = [{**one, "content": self._special_names.sub(hide, _valid(one["content"]))} for one in messages]
        try:
            text = self.tokenizer.template.render(turns, add_generation_prompt=True)
            if not hidden:
                return self.tokenizer.encode_with_offsets(text)[0]
            names, ids = list(hidden), list[int]()
            for number, part in enumerate(self._special_names.split(text)):
                if number % 2:  # the template has written it
                    ids += self.tokenizer.encode_with_offsets(part)[0]
                else:
                    ids += self._subwords.ids_of(re.sub(rf"{mark}(\d+)x", lambda found: names[int(found[1])], part))
        except DataError as error:
            raise ApiError(f"The messages cannot be encoded: {str(error).rstrip('.')}.", param="messages") from None
        return ids

    def _check_length(self, characters: int, context: int, field: str) -> None:
        """Refuse what cannot fit, before the time for encoding it is spent."""
        if characters > context * self._subwords.longest_token:
            text = f"The prompt has {characters:,} characters, but the model's context has only {context:,} tokens."
            raise ApiError.because(Reason.TOO_LONG, text, field)

    @cached_property
    def _subwords(self) -> SubwordTokenizer:
        return self.tokenizer.tokenizer.as_subwords()

    @cached_property
    def _special_names(self) -> re.Pattern[str]:
        names = {*self._subwords.special_names, *self.tokenizer.special_tokens.values()} - {""}
        return re.compile(f"({'|'.join(map(re.escape, sorted(names, key=len, reverse=True))) or '(?!)'})")

    def pack(self) -> bytes:
        """Return it for a gateway that does not have the model's files."""
        tokenizer = self.tokenizer.tokenizer
        values = [tokenizer.dump(), dict(tokenizer.settings), self.end_ids, self.is_chat]
        return zlib.compress(json.dumps(values).encode(), 1)

    @classmethod
    def unpack(cls, packed: bytes, tokenizer_hash: str = "") -> Vocabulary:
        """Read what `pack` has returned. Raises DataError, also if it is not the tokenizer with this hash."""
        try:
            dumped, settings, end_ids, is_chat = json.loads(zlib.decompressobj().decompress(packed, MAX_UNPACKED))
            tokenizer = restore(dumped, settings)
            if tokenizer_hash not in ("", tokenizer.fingerprint):
                raise ValueError("it is not that of the run")
            return cls(ChatTokenizer(tokenizer), tuple(map(int, end_ids)), bool(is_chat))
        except (zlib.error, ValueError, TypeError, RecursionError) as error:
            raise DataError(f"the tokenizer that another participant has sent cannot be used: {error}") from None


def _valid(text: str) -> str:
    """JSON can hold half of a character, as when a client has cut a text in an emoji."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
