"""Chooses the tokenizer for token ids that another program has made, whose files do not name one.

It is `data.tokenizer` if the user has set that. Otherwise a placeholder is built that decodes id 7 as "7".
"""

from __future__ import annotations

import tokenizers

from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.tokenised import TokenizerChoice
from orchestrator.data.tokens.tokenizer import ByteTokenizer, SubwordTokenizer, Tokenizer


def stands_for_numbers(config: DataConfig) -> bool:
    """Whether token ids have no tokenizer, and are not bytes either."""
    return config.tokenizer == "bytes" and config.num_ids not in (0, ByteTokenizer.vocab_size)


def tokenizer_of_ids(config: DataConfig) -> Tokenizer:
    """Return `data.tokenizer`; without one, `data.num_ids` numbers that stand for themselves. Raises DataError."""
    if config.tokenizer == "bpe":
        raise DataError(
            f"data.source '{config.source}' has token ids, so data.tokenizer=bpe has no text to learn from; name the "
            "tokenizer that made them, such as data.tokenizer=gpt2."
        )
    if not stands_for_numbers(config):
        return TokenizerChoice(config).make(())
    library = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(id): id for id in range(config.num_ids)}))
    library.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    return SubwordTokenizer(library.to_str(), "numbers")


def has_only_numbers(tokenizer: Tokenizer) -> bool:
    """Whether a tokenizer is the placeholder of `tokenizer_of_ids`, which cannot encode any text."""
    last = tokenizer.vocab_size - 1
    return tokenizer.decode([0, last]) == f"0 {last}"
