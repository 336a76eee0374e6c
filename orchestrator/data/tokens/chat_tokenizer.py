"""A tokenizer with its chat template: what training on conversations, generating and exporting have in common.

A model works well only on text that begins and ends as in its training. `ChatTokenizer` knows which ids open a text,
which ids stop generation, and how a conversation is rendered, and it writes the same into an export. With *document
masks* (`model.mask_documents`), a token attends only to its own document, which begins with the separator.

A text is encoded as `[document_start] [beginning] text`. The first id exists only for a model with document masks, and
the second only if the tokenizer adds a BOS. A conversation gets what its template writes instead.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any

from orchestrator.data.errors import DataError
from orchestrator.data.tokens.chat_template import ChatTemplate, Message, TemplateError, template_of, template_source
from orchestrator.data.tokens.tokenizer import (
    DEFINITION_FILE,
    DOCUMENT_START,
    FURTHER_TEMPLATES,
    SETTINGS_FILE,
    TEXT_BEGINNING,
    TOOL_TEMPLATE,
    SubwordTokenizer,
    Tokenizer,
)
from sharding.config import ModelConfig

_PROBE = ({"role": "user", "content": "QUESTION"}, {"role": "assistant", "content": "ANSWER"})
"""A conversation that is rendered to find out what a template writes before and after an answer."""


class ChatTokenizer:
    """Encodes as transformers does: the name of a special token in a text is that token.

    Attributes:
        tokenizer: that of the run, for plain documents.
        special_tokens: `eos_token`, `bos_token` and so on, as far as it has them.
        has_own_template: False if it uses `PLAIN_TEMPLATE`.
        is_chat: whether its model has learned the template. Until `of_model` knows better, that is `has_own_template`.
        document_start: the separator of a model that was trained with document masks; otherwise None. Each of its
            documents begins with that token, and sees nothing before it.
    """

    def __init__(self, tokenizer: Tokenizer) -> None:
        """Wrap a tokenizer of any kind."""
        self.tokenizer = tokenizer
        self._subwords: SubwordTokenizer = tokenizer.as_subwords()
        self.special_tokens = self._subwords.special_tokens
        self.has_own_template = bool(self._subwords.settings.get("chat_template"))
        self.is_chat = self.has_own_template
        self._given_separator: int | None = None
        start = self._subwords.settings.get(DOCUMENT_START)
        self.document_start = start if isinstance(start, int) and start >= 0 else None

    @cached_property
    def _library(self) -> Any:
        """The library's tokenizer, parsed on first use. That takes up to a second, and the template needs none."""
        return self._subwords.with_special_tokens()

    def of_model(self, model: ModelConfig, *, is_chat: bool) -> ChatTokenizer:
        """Return the tokenizer with which texts begin and end as they did in this model's training."""
        adapted = copy.copy(self)
        adapted.is_chat = is_chat
        if model.separator_id >= 0:
            adapted._given_separator = model.separator_id
        if model.mask_documents and model.separator_id >= 0:
            adapted.document_start = model.separator_id
        elif not model.is_pretrained:  # it may have borrowed the tokenizer of a model with masks
            adapted.document_start = None
        has_seen_bos = model.is_pretrained or is_chat or self._subwords.beginning is not None
        if not has_seen_bos and {"bos_token", "eos_token"} <= adapted.special_tokens.keys():
            # lm-eval scores a text behind the BOS that a tokenizer names, even if it never adds one.
            adapted.special_tokens = adapted.special_tokens | {"bos_token": adapted.special_tokens["eos_token"]}
        return adapted

    @property
    def opening(self) -> list[int]:
        """The ids before a document's text."""
        return [token for token in dict.fromkeys((self.document_start, self._subwords.beginning)) if token is not None]

    @property
    def document_settings(self) -> dict[str, Any]:
        """What a copy of the tokenizer's settings needs in order to begin texts in the same way."""
        stored = self._subwords.settings
        changed: dict[str, Any] = {}
        if self.special_tokens.get("bos_token") != self._subwords.special_tokens.get("bos_token"):
            changed["bos_token"] = self.special_tokens["bos_token"]
        if self.document_start is not None or DOCUMENT_START in stored:
            changed[DOCUMENT_START] = -1 if self.document_start is None else self.document_start
        if changed:
            changed[TEXT_BEGINNING] = -1 if self._subwords.beginning is None else self._subwords.beginning
        return changed

    def is_document(self, text: str) -> bool:
        """Whether a text is a plain document, which `document_start` begins and divides.

        A rendered conversation is none, since the same token may end its turns.
        """
        if self.document_start is None:
            return False
        return not (self.is_chat and self._before_answer.strip() and self._before_answer in text)

    @cached_property
    def _before_answer(self) -> str:
        """The text that the template writes between a question and its answer; empty if it cannot be rendered."""
        try:
            return self.template.render(_PROBE[:1], add_generation_prompt=True).partition("QUESTION")[2].rstrip(" ")
        except DataError:
            return ""

    @cached_property
    def template(self) -> ChatTemplate:
        """The model's template, or the plain one. Raises DataError when it is invalid."""
        return template_of(self._subwords, self.special_tokens)

    def encode(self, text: str) -> list[int]:
        """Return the ids of a text to continue, after those of `opening` that it does not name itself."""
        ids = self.encode_with_offsets(text)[0]
        opening = [token for token in self.opening if token == self._subwords.beginning or self.is_document(text)]
        for token in opening:
            ids = ids[1:] if ids[:1] == [token] else ids
        return [*opening, *ids]

    def encode_with_offsets(self, text: str) -> tuple[list[int], list[tuple[int, int]]]:
        """Return the ids of exactly this text, and the range of characters of each."""
        with self._subwords.explained():
            encoded = self._library.encode(text, add_special_tokens=False)
        return encoded.ids, encoded.offsets

    def batch_with_offsets(self, texts: Sequence[str]) -> Iterator[tuple[list[int], list[tuple[int, int]]]]:
        """Yield the ids of each text and the range of characters of each id, after encoding the texts on all cores."""
        with self._subwords.explained():
            encoded = self._library.encode_batch(texts, add_special_tokens=False)
        return ((encoding.ids, encoding.offsets) for encoding in encoded)

    def pieces(self, text: str, length: int) -> Iterator[str]:
        """Divide a text before special tokens, so that its pieces of about this length have the ids of the whole."""
        start = 0
        while border := self._borders.search(text, start + length):
            yield text[start : border.start()]
            start = border.start()
        yield text[start:]

    @cached_property
    def _borders(self) -> re.Pattern[str]:
        """Matches the special tokens at which the library splits a text, whatever precedes them."""
        added = self._library.get_added_tokens_decoder().values()
        # A token is no safe border if its first character also stands inside an added token, or begins one whose match
        # depends on what precedes it.
        inner = {character for token in added for character in token.content[1:]}
        is_normalized = self._library.normalizer is not None
        unsure = {
            token.content[0] for token in added if token.lstrip or token.single_word or token.content[0].isspace()
        }
        unsure |= inner
        names = (
            token.content
            for token in added
            if token.special and token.content[0] not in unsure and not (token.normalized and is_normalized)
        )
        return re.compile("|".join(map(re.escape, names)) or "(?!)")

    def prompt(self, messages: Sequence[Message]) -> list[int]:
        """Return the ids of a conversation, up to where the next answer begins. Raises DataError."""
        return self.encode_with_offsets(self.template.render(messages, add_generation_prompt=True))[0]

    def decode(self, ids: Iterable[int], *, special: bool = False) -> str:
        """Return the text of ids; with `special`, also the names of special tokens."""
        return str(self._library.decode([int(token) for token in ids], skip_special_tokens=not special))

    def token_name(self, token: int) -> str:
        """Return a token as the vocabulary writes it; empty if it has no such id."""
        return str(self._library.id_to_token(token) or "")

    def first_special(self, text: str) -> tuple[int, int] | None:
        """Return the id of the first special token in a text, and the place behind it; None if there is none."""
        ids, offsets = self.encode_with_offsets(text)
        added = self._library.get_added_tokens_decoder()
        special = (
            (token, end)
            for token, (_, end) in zip(ids, offsets, strict=True)
            if token in added and added[token].special and added[token].content in text  # not an unknown character
        )
        return next(special, None)

    @cached_property
    def stop_ids(self) -> tuple[int, ...]:
        """The ids that end what a model writes: the end of a text, and the end of a turn."""
        try:
            end_of_turn = self.first_special(self.template.render(_PROBE).rpartition("ANSWER")[2])
        except TemplateError:
            end_of_turn = None
        # Bare ids have no tokenizer. That of bytes stands in, and its separator means nothing to them.
        is_bare = self.document_start is not None and not self.tokenizer.dump()
        candidates = (
            self.document_start,
            self._given_separator,
            None if is_bare else self.tokenizer.separator,
            end_of_turn[0] if end_of_turn and not is_bare else None,
        )
        return tuple(dict.fromkeys(token for token in candidates if token is not None))

    def files(self) -> dict[str, str]:
        """Return name -> content of the files from which `AutoTokenizer` loads the same tokenizer and template."""
        settings = {
            "clean_up_tokenization_spaces": False,
            **self._subwords.settings,
            **self.special_tokens,
            **self.document_settings,
            # A model's own class may replace parts of tokenizer.json. This one takes it as it is.
            "tokenizer_class": "PreTrainedTokenizerFast",
            "model_input_names": ["input_ids", "attention_mask"],
            "chat_template": template_source(self._subwords),
            "added_tokens_decoder": {
                token.pop("id"): token for token in json.loads(self._subwords.dump()).get("added_tokens") or ()
            },
        }
        further = dict(settings.pop(FURTHER_TEMPLATES, {}))
        if for_tools := settings.pop(TOOL_TEMPLATE, ""):
            further["tool_use"] = for_tools
        if further:
            named = {"default": template_source(self._subwords), **further}
            settings["chat_template"] = [{"name": name, "template": template} for name, template in named.items()]
        return {DEFINITION_FILE: self._subwords.dump(), SETTINGS_FILE: json.dumps(settings, indent=2) + "\n"}
