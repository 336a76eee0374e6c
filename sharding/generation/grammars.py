"""Keeps an answer within a grammar, such as that of a JSON schema, by llguidance. Does not import torch."""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence

import numpy as np
from llguidance import LLMatcher, LLTokenizer, TokenizerWrapper

from sharding.generation.batch import Array

MAX_UNPACKED = 128 << 20
"""The bytes of a tokenizer's files at most. Those of large vocabularies have about 30 MB."""


class _Bytes:
    """The tokenizer in which each byte is a token, as llguidance wants it described."""

    eos_token_id, bos_token_id, special_token_ids = 0, None, (0,)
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


class Constraint:
    """Says which tokens may come next in one answer. Without a tokenizer, none may."""

    def __init__(self, tokenizer: LLTokenizer | None, grammar: bytes, vocab_size: int) -> None:
        text = grammar.decode(errors="replace")
        self._matcher = None if tokenizer is None else LLMatcher(tokenizer, text, log_level=0)
        self._size, self._consumed = vocab_size, 0

    def allowed(self, answer: list[int], drafts: Sequence[int]) -> list[Array]:
        """Return a mask of the vocabulary for the token after the answer, and for that after each draft.

        The list ends before a draft that the grammar forbids. It is empty if the grammar cannot be followed.
        """
        if self._matcher is None or len(answer) < self._consumed:
            return []
        self._matcher.consume_tokens(answer[self._consumed :])
        self._consumed, masks = len(answer), []
        matcher = self._matcher.deep_copy() if drafts else self._matcher
        for draft in (*drafts, None):
            bits = np.frombuffer(matcher.compute_bitmask(), np.uint8)
            if matcher.is_error():
                break
            masks.append(np.unpackbits(bits, count=self._size, bitorder="little").view(np.bool_))
            if draft is None or not (masks[-1][draft] and matcher.consume_token(draft)):
                break
        return masks
