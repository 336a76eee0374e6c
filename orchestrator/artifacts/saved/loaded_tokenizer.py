"""Loads the tokenizer that `saved_tokenizer.py` has written, to generate with a checkpoint or to export it."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.saved_tokenizer import FILE, had_conversations, has_borrowed, stored_files
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.stored.shards import find_shards
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import model_tokenizer
from orchestrator.data.tokens.tokenised import chosen_tokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer, Tokenizer
from sharding.config import ModelConfig


def load_tokenizer(store: Store, data: DataConfig) -> ChatTokenizer:
    """Return the tokenizer of the checkpoints in a store, with special tokens and chat template.

    `data` is the section of the checkpoint's config; its tokenizer and its sources are used.
    Only if the store lacks the tokenizer, it is read from where the run got it. Raises StoreError, DataError.
    """
    for tokenizer in _candidates(store, data):
        if data.tokenizer_hash in ("", tokenizer.fingerprint):
            return ChatTokenizer(tokenizer)
    raise DataError(
        f"the checkpoints' folder has no {FILE} of their run (data.tokenizer={data.tokenizer}); copy it there from the "
        "checkpoints of a site that had the corpus."
    )


def is_chat_model(store: Store, model: ModelConfig, data: DataConfig, tokenizer: ChatTokenizer) -> bool:
    """Whether the model of a checkpoint with these sections has learned a chat template. Raises StoreError."""
    if had_conversations(store, data):
        return True
    return tokenizer.has_own_template and model.is_pretrained and not has_borrowed(store, data)


def _candidates(store: Store, data: DataConfig) -> Iterator[Tokenizer]:
    """Yield the tokenizers that may be the run's: the store's present one, its earlier ones, that of the source."""
    if data.tokenizer == "bytes":  # also the setting of a run whose shards have their own
        yield ByteTokenizer()
    earlier = list(itertools.takewhile(bool, (stored_files(store, number) for number in itertools.count(1))))
    for files in (stored_files(store, 0), *reversed(earlier)):
        try:
            yield model_tokenizer(data.tokenizer, files.get).as_run_has_it(data.tokenizer_hash).parse()
        except DataError:
            continue  # the folder may have had any file of that name
    if data.tokenizer in ("bytes", "bpe"):
        yield from (
            shards.tokenizer for entry, _ in data.sources() if (shards := find_shards(entry.source)) is not None
        )
    else:
        try:
            yield chosen_tokenizer(data).parse()
        except DataError as error:
            raise DataError(f"the checkpoints' folder has no {FILE} of their run, and {error}") from error
