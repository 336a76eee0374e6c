"""Keeps an answer within a grammar, such as that of a JSON schema, by llguidance. Does not import torch."""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence
from functools import lru_cache, partial

import numpy as np
from llguidance import LLMatcher, LLParserLimits, LLTokenizer, TokenizerWrapper

from sharding.generation.batch import Array

MAX_UNPACKED = 128 << 20
"""The bytes of a tokenizer's files at most. Those of large vocabularies have about 30 MB."""
MAX_SYMBOLS = 50_000
"""The most symbols of a compiled grammar. The largest schemas without references that a request may have stay below
it."""
KEPT_GRAMMARS = 8
"""This many compiled grammars are kept, for the other answers of their requests and for later ones."""


def parser_limits() -> LLParserLimits:
    """Return the limits of llguidance. Those of a step are so high that a grammar which compiles can be followed."""
    return LLParserLimits(
        max_grammar_size=MAX_SYMBOLS,
        max_items_in_row=2 * MAX_SYMBOLS,
        step_max_items=10 * MAX_SYMBOLS,
        step_lexer_fuel=4_000_000,
        verbose_errors=False,
    )


class _Bytes:
    """The tokenizer in which each byte is a token, as llguidance wants it described."""

    eos_token_id = 0
    bos_token_id = None
    special_token_ids = (0,)
    tokens = (b"<|endoftext|>", *(bytes([byte]) for byte in range(1, 256)))

    def __call__(self, text: bytes) -> list[int]:
        return list(text)


def grammar_tokenizer(packed: bytes) -> LLTokenizer:
    """Return llguidance's form of a tokenizer that a gateway's `Vocabulary` has packed. Raises ValueError."""
    try:
        definition, _, end_ids, _ = json.loads(zlib.decompressobj().decompress(packed, MAX_UNPACKED))
        if not definition:
            return LLTokenizer(TokenizerWrapper(_Bytes()))
        if not (end_ids and definition.lstrip().startswith("{")):  # the library takes any other text for a path
            raise ValueError("it has no token that ends a text")
        return LLTokenizer(definition.lstrip(), eos_token=end_ids)
    except (zlib.error, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise ValueError(str(error)) from None


def _compiled(tokenizer: LLTokenizer, grammar: bytes) -> LLMatcher:
    return LLMatcher(tokenizer, grammar.decode(errors="replace"), log_level=0, limits=parser_limits())


class Grammars:
    """Compiles each grammar once for a tokenizer."""

    def __init__(self, tokenizer: LLTokenizer) -> None:
        self._compiled = lru_cache(KEPT_GRAMMARS)(partial(_compiled, tokenizer))

    def matcher(self, grammar: bytes) -> LLMatcher:
        """Return a matcher for one answer."""
        return self._compiled(grammar).deep_copy()


class Constraint:
    """Says which tokens may come next in one answer. Without a tokenizer, none may."""

    def __init__(self, tokenizer: LLTokenizer | Grammars | None, grammar: bytes, vocab_size: int) -> None:
        grammars = Grammars(tokenizer) if isinstance(tokenizer, LLTokenizer) else tokenizer
        self._matcher = None if grammars is None else grammars.matcher(grammar)
        self._size = vocab_size
        self._consumed = 0

    def allowed(self, answer: list[int], drafts: Sequence[int]) -> list[Array]:
        """Return a mask of the vocabulary for the token after the answer, and for that after each draft.

        The list ends before a draft that the grammar forbids. It is empty if the grammar cannot be followed.
        """
        if self._matcher is None or len(answer) < self._consumed:
            return []
        self._matcher.consume_tokens(answer[self._consumed :])
        self._consumed = len(answer)
        masks = []
        matcher = self._matcher.deep_copy() if drafts else self._matcher
        for draft in (*drafts, None):
            bits = np.frombuffer(matcher.compute_bitmask(), np.uint8)
            if matcher.is_error():
                break
            masks.append(np.unpackbits(bits, count=self._size, bitorder="little").view(np.bool_))
            if draft is None or not (masks[-1][draft] and matcher.consume_token(draft)):
                break
        return masks
