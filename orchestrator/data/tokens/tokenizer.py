"""Tokenizers: bytes, or a subword vocabulary of the `tokenizers` library.

`Tokenizer` is what the rest of Tessera needs of either kind. `SubwordTokenizer` wraps a tokenizer.json, its
*definition*, and works out what that file does not state: which token separates documents, begins a text, or pads.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, cached_property, lru_cache
from types import MappingProxyType
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt
import tokenizers

from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError

Ids = npt.NDArray[Any]
SEPARATORS = ("<|endoftext|>", "</s>", "<|end_of_text|>", "<eos>")
"""Names of the token that separates documents. The first one in the vocabulary is used, unless a model names
its own."""
_LIKE_SEPARATORS = [
    re.compile(names, re.IGNORECASE)
    for names in (r"\W+(eos|end.?of.?(text|sentence|sequence|document)|eod|/s)\W+", r"\W+(sep|eot(_id)?|(im_)?end)\W+")
]
"""For a vocabulary without those: names of special tokens that end a text, the likelier ones first."""
_LIKE_PADDING = re.compile(r"\W+pad(ding)?\W+", re.IGNORECASE)
DEFINITION_FILE = "tokenizer.json"
SETTINGS_FILE = "tokenizer_config.json"
FURTHER_TEMPLATES = "further_chat_templates"
"""The key of the settings that has a model's other templates by name. They are only kept for an export."""
TOOL_TEMPLATE = "tool_use_template"
"""The key of a tokenizer's settings with the template for conversations that have tools."""
DOCUMENT_START = "document_start_id"
"""The key of an export's settings with the separator, if its model was trained with `model.mask_documents`."""
TEXT_BEGINNING = "text_beginning_id"
"""The key with `Tokenizer.beginning`, or -1, in settings whose `bos_token` or added tokens no longer tell it."""


class Tokenizer(Protocol):
    """Encodes documents as token ids."""

    @property
    def vocab_size(self) -> int:
        """One more than the largest id."""

    @property
    def separator(self) -> int | None:
        """The id that separates documents; None when the vocabulary has none."""

    @property
    def beginning(self) -> int | None:
        """The id with which a model's documents begin; None if they begin with their text."""

    @property
    def settings(self) -> Mapping[str, Any]:
        """A model's special tokens and chat template, with the keys of tokenizer_config.json; else empty."""

    @property
    def fingerprint(self) -> str:
        """Hash of everything that determines the ids of a text."""

    def encode(self, document: bytes) -> Ids:
        """Return the ids of a document, shape [n]."""

    def decode(self, ids: Iterable[int]) -> str:
        """Return the text of token ids."""

    def dump(self) -> str:
        """Return a string from which `restore` creates the same tokenizer, given its settings."""

    def as_subwords(self) -> SubwordTokenizer:
        """Return a tokenizer with the same ids that has a tokenizer.json."""


class ByteTokenizer:
    """Every byte is a token. Zero, which does not occur in text, separates documents."""

    vocab_size = 256
    separator: int | None = 0
    beginning: int | None = None
    settings: Mapping[str, Any] = MappingProxyType({})
    fingerprint = "bytes"

    def encode(self, document: bytes) -> Ids:
        """Return the bytes of the document."""
        return np.frombuffer(document, dtype=np.uint8)

    def decode(self, ids: Iterable[int]) -> str:
        """Return the text, with replacement characters for invalid UTF-8. A model's further ids have no text."""
        return bytes(int(token) for token in ids if token < self.vocab_size).decode("utf-8", "replace")

    def dump(self) -> str:
        """Return an empty string, which `restore` recognises."""
        return ""

    def as_subwords(self) -> SubwordTokenizer:
        """Return a byte-level BPE without merges, in which the id of a byte is its value."""
        vocabulary = {name: byte for byte, name in enumerate([SEPARATORS[0], *_byte_names()[1:]])}
        library = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], unk_token=SEPARATORS[0]))
        library.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
        library.decoder = tokenizers.decoders.ByteLevel()
        library.add_special_tokens([SEPARATORS[0]])
        return SubwordTokenizer(library.to_str(), "bytes")


@cache
def _byte_names() -> str:
    """Return the character by which a byte-level BPE writes each byte: itself if visible, else one from U+0100 on."""
    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    visible = {ord(character): character for character in alphabet if ord(character) < 256}
    others = iter(alphabet[len(visible) :])
    return "".join(visible.get(byte) or next(others) for byte in range(256))


class SubwordTokenizer:
    """A vocabulary of the `tokenizers` library.

    The name of a special token in a document is encoded as plain text. Truncation, padding and dropout are off, so a
    text has the same ids everywhere.

    Args:
        definition: content of a tokenizer.json.
        name: its source, for error messages.
        settings: see `Tokenizer.settings`.
    """

    def __init__(self, definition: str, name: str, settings: Mapping[str, Any] | None = None) -> None:
        """Raise DataError when the definition is invalid."""
        self._name = name
        self._library = _library_of(definition, name)
        self._library.encode_special_tokens = True
        self._definition = definition
        self.settings: Mapping[str, Any] = dict(settings or {})
        added = self._library.get_added_tokens_decoder()
        self.added: dict[int, str] = {token: entry.content for token, entry in added.items()}
        self.special_ids = [token for token in sorted(added) if added[token].special]
        self.special_names = [added[token].content for token in self.special_ids]
        self.separator: int | None = self._first_known(
            self.settings.get("eos_token"),
            *(name for name in SEPARATORS if name in self.added.values()),
            self.settings.get("sep_token"),
            *(name for names in _LIKE_SEPARATORS for name in self.special_names if names.fullmatch(name)),
            *SEPARATORS,  # last, because a vocabulary may have learned one as an ordinary word
        )
        if self.separator is None:
            self.separator = self._added_end()
        self.beginning = self._added_beginning()
        self._library.post_processor = None  # it adds nothing from here on, and would only take time
        ids = self._library.get_vocab(with_added_tokens=True).values()
        self.vocab_size = max(ids, default=-1) + 1

    @cached_property
    def fingerprint(self) -> str:
        """A hash of the definition that does not depend on its layout."""
        return fingerprint_of(self._definition)

    @cached_property
    def unknown(self) -> int | None:
        """The id for text that the vocabulary does not have."""
        model = json.loads(self._definition)["model"]
        token: int | None = model.get("unk_id", self._first_known(model.get("unk_token")))
        return token

    @cached_property
    def padding(self) -> int | None:
        """The id of the special token for padding, unless that also stands in texts."""
        names = (self.settings.get("pad_token"), *filter(_LIKE_PADDING.fullmatch, self.special_names))
        token = self._first_known(*(name for name in names if name in self.special_names))
        return None if token in (self.separator, self.beginning, self.unknown) else token

    @cached_property
    def word_ends(self) -> str | None:
        """The spaces at which a Unigram tokenizer divides words; None for other kinds.

        It chooses between equally good tokens by the rounding of a sum over the word, so a word must stay whole.
        """
        if not isinstance(self._library.model, tokenizers.models.Unigram):
            return None
        with self.explained():
            words = [self._library.encode(f"a{space}a", add_special_tokens=False).word_ids for space in " \n"]
        return "".join(space for space, numbers in zip(" \n", words, strict=True) if len(set(numbers)) > 1)

    @cached_property
    def longest_token(self) -> int:
        """Characters that one token stands for at most, unless a normalizer drops some."""
        return max(map(len, self._library.get_vocab(with_added_tokens=True)), default=1)

    def _first_known(self, *names: str | None) -> int | None:
        """Return the id of the first of these names that the vocabulary has; None if it has none."""
        known = (self._library.token_to_id(name) for name in names if name)
        return next((token for token in known if token is not None), None)

    def _added_end(self) -> int | None:
        """Return the token that the tokenizer itself puts after a text."""
        if not self._library.num_special_tokens_to_add(False):
            return None
        encoded = self._with_added_tokens()
        return int(encoded.ids[-1]) if encoded.special_tokens_mask[-1] and 0 in encoded.special_tokens_mask else None

    def _with_added_tokens(self) -> Any:
        """Return the encoding of a text that the vocabulary has, with what the tokenizer adds around it."""
        names = (self._library.id_to_token(token) for token in range(self._library.get_vocab_size()))
        text = "a" if self._library.token_to_id("a") is not None else next((n for n in names if n and n.isalnum()), "a")
        with self.explained():
            return self._library.encode(text, add_special_tokens=True)

    def _added_beginning(self) -> int | None:
        """Return the model's `bos_token` if transformers puts it before a text. Many models name one and do not."""
        if isinstance(stated := self.settings.get(TEXT_BEGINNING), int):
            return stated if stated >= 0 else None
        if "bos_token" not in self.settings:
            return None
        token: int | None = self._library.token_to_id(self.settings["bos_token"])
        encoded = self._with_added_tokens()
        return token if (encoded.ids[:1], encoded.special_tokens_mask[:1]) == ([token], [1]) else None

    @property
    def special_tokens(self) -> dict[str, str]:
        """`eos_token`, `bos_token` and so on, as far as the vocabulary has them."""
        named = {key: token for key, token in self.settings.items() if key.endswith("_token")}
        if self.separator is not None:
            named["eos_token"] = self._library.id_to_token(self.separator)
        return {key: token for key, token in named.items() if self._library.token_to_id(token) is not None}

    def partial_bytes(self, token: int) -> bytes:
        """Return the bytes of a token that has a part of a character, or nothing if its name does not tell them."""
        name = self._library.id_to_token(token) or ""
        if re.fullmatch("<0x[0-9A-Fa-f]{2}>", name):
            return bytes.fromhex(name[3:5])
        return bytes(map(_byte_names().index, name)) if set(name) <= set(_byte_names()) else b""

    def with_special_tokens(self) -> Any:
        """Return a tokenizer of the library that reads the names of special tokens as those, and adds none."""
        library = _library_of(self._definition, self._name)
        library.post_processor = None  # it would also take spaces out of the tokens' offsets
        added = {token.content for token in library.get_added_tokens_decoder().values()}
        library.add_special_tokens(sorted(set(self.special_tokens.values()) - added))
        return library

    def encode(self, document: bytes) -> Ids:
        """Return the ids of the document's text, with replacement characters for invalid UTF-8."""
        return np.array(self.ids_of(document.decode("utf-8", "replace")), dtype=np.uint32)

    def ids_of(self, text: str) -> list[int]:
        """Return the ids of a short text. Raises DataError."""
        with self.explained():
            ids: list[int] = self._library.encode(text, add_special_tokens=False).ids
        return ids

    def encode_batch(self, texts: Sequence[str]) -> list[Ids]:
        """Return the ids of each text. It uses all cores, and lets other threads run. Raises DataError."""
        with self.explained():
            encoded = self._library.encode_batch_fast(texts, add_special_tokens=False)
        return [np.array(encoding.ids, dtype=np.uint32) for encoding in encoded]

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Turn what the library raises while it encodes into a DataError."""
        try:
            yield
        except BaseException as error:  # it raises plain Exception, and a BaseException for a panic
            if type(error) is not Exception and type(error).__name__ != "PanicException":
                raise
            has_none = "unk" in str(error).lower()
            cause = "it meets a character that it does not know, and has no token for that" if has_none else "it fails"
            advice = "train it with its unknown token among the special tokens, or " if has_none else ""
            raise DataError(
                f"data.tokenizer '{self._name}' cannot encode the corpus: {cause} ({error}); {advice}use another, such "
                "as data.tokenizer=bpe."
            ) from error

    def decode(self, ids: Iterable[int], *, special: bool = False) -> str:
        """Return the text; with `special`, also the names of separators and other special tokens."""
        return str(self._library.decode([int(token) for token in ids], skip_special_tokens=not special))

    def dump(self) -> str:
        """Return the content of the tokenizer.json."""
        return self._definition

    def as_subwords(self) -> SubwordTokenizer:
        """Return itself."""
        return self


@lru_cache(maxsize=2)  # a start asks several times, and each would take half a second
def fingerprint_of(definition: str) -> str:
    """Return the fingerprint of a tokenizer.json. Raises ValueError if it is not JSON."""
    return digest("subwords", json.dumps(json.loads(definition), sort_keys=True))


def _library_of(definition: str, name: str) -> Any:
    try:
        library: Any = tokenizers.Tokenizer.from_str(definition)
    except Exception as error:  # the library raises plain Exception
        raise DataError(f"data.tokenizer '{name}' is not a valid tokenizer.json: {error}") from error
    library.no_truncation()
    library.no_padding()
    for sampling in ("dropout", "alpha"):  # of BPE, and of Unigram
        if getattr(library.model, sampling, None) is not None:
            setattr(library.model, sampling, None)
    return library


def restore(dumped: str, settings: Mapping[str, Any] | None = None) -> Tokenizer:
    """Return the tokenizer from the result of its `dump`, and its settings."""
    return SubwordTokenizer(dumped, "cache", settings) if dumped else ByteTokenizer()
