"""Trains a byte-level BPE tokenizer on the corpus."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

import tokenizers
from tokenizers import decoders, models, pre_tokenizers, trainers

from orchestrator.data.errors import DataError
from orchestrator.data.tokens.pieces import PIECE
from orchestrator.data.tokens.tokenizer import SubwordTokenizer

TRAINING_BYTES = 256 * 2**20
"""The vocabulary is trained on this many bytes from the beginning of the corpus, which limits time and memory."""
_SEPARATOR = "<|endoftext|>"
_MIN_VOCAB_SIZE = 257
_WORD_END = re.compile(r"(?<=\w)[ \n\u3002]")
"""Matches where GPT-2's rule divides words, so that a text which is cut there keeps the same words."""


def check_vocab_size(vocab_size: int) -> None:
    """Raise DataError when `vocab_size` is too small for a byte-level vocabulary."""
    if vocab_size < _MIN_VOCAB_SIZE:
        raise DataError(
            f"data.vocab_size {vocab_size} is too small for byte-level BPE: it starts from 256 bytes and a separator, "
            f"so set at least {_MIN_VOCAB_SIZE}."
        )


def train_bpe(documents: Iterable[bytes], vocab_size: int) -> SubwordTokenizer:
    """Train GPT-2's byte-level BPE (Sennrich et al. 2016; Radford et al. 2019) on the first `TRAINING_BYTES` bytes.

    The result depends only on the documents and the size: the library breaks ties between pairs by their ids, and the
    ids of the alphabet are fixed. A small corpus gives a smaller vocabulary. Raises DataError when `vocab_size` is
    below 257.
    """
    check_vocab_size(vocab_size)
    model = tokenizers.Tokenizer(models.BPE())
    model.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    model.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size,
        special_tokens=[_SEPARATOR],
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    model.train_from_iterator(_sample(documents), trainer=trainer)
    return SubwordTokenizer(model.to_str(), "bpe")


def _sample(documents: Iterable[bytes]) -> Iterator[str]:
    """Yield the first `TRAINING_BYTES` of the documents, in pieces that end with a word."""
    left = TRAINING_BYTES
    for document in documents:
        if left <= 0:
            return
        left -= len(document)
        text = document.decode("utf-8", "replace")
        start = 0
        while word_end := _WORD_END.search(text, start + PIECE):  # the library needs 200 times the size of a text
            yield text[start : word_end.start()]
            start = word_end.start()
        yield text[start:]
