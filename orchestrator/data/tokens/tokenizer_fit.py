"""Notices while a corpus is encoded that its tokenizer is the wrong one, so that the start of a run can warn."""

from __future__ import annotations

import re
from collections import Counter

import numpy as np

from orchestrator.data.notes import Notes, Topic
from orchestrator.data.tokens.tokenizer import Ids, SubwordTokenizer, Tokenizer

_EXAMINED_BYTES = 2**18
_LIKE_A_NAME = re.compile(rb"<[^<>\s]{1,40}>|\[[/A-Z_]{2,24}\]")


class TokenizerFit:
    """Counts the signs that a tokenizer does not fit a corpus. Call `add` for each document, and then `finish`."""

    def __init__(self, tokenizer: Tokenizer, notes: Notes) -> None:
        self._tokenizer = tokenizer if isinstance(tokenizer, SubwordTokenizer) else None
        self._notes = notes
        self._names = {name.encode() for name in self._tokenizer.special_names} if self._tokenizer else set()
        self._characters: Counter[str] = Counter()
        self._left = _EXAMINED_BYTES

    def add(self, text: bytes, ids: Ids, *, names_are_text: bool = True) -> None:
        """Count unknown tokens, and names of special tokens that were encoded as plain text."""
        if self._tokenizer is None:
            return
        if self._tokenizer.unknown is not None:
            self._notes.add(Topic.UNKNOWN, number=int(np.count_nonzero(ids == self._tokenizer.unknown)))
        if names_are_text and (b"<" in text or b"[" in text):
            for name in _LIKE_A_NAME.finditer(text):
                if name[0] in self._names:
                    self._notes.add(Topic.SPECIAL, example=name[0].decode())
        if self._left > 0:
            self._characters.update(text[: self._left].decode("utf-8", "ignore"))
            self._left -= len(text)

    def finish(self) -> None:
        """Count the letters of the first documents that get no id: BPE without an unknown token drops them."""
        if self._tokenizer is None:
            return
        letters = {letter: number for letter, number in self._characters.most_common() if letter.isalnum()}
        ids_of = self._tokenizer.ids_of
        unknown = self._tokenizer.unknown
        # A letter is dropped if doubling it adds no id, unless it is encoded as the unknown token.
        if dropped := [
            letter for letter in letters if (ids := ids_of(letter)) == ids_of(2 * letter) and unknown not in ids
        ]:
            share = sum(letters[letter] for letter in dropped) / sum(letters.values())
            self._notes.add(Topic.DROPPED, example="".join(dropped[:5]), number=max(1, round(1000 * share)))
