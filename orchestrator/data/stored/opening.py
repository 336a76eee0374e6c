"""Opens one source of any kind as token ids."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import Any, BinaryIO

import numpy as np

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.bin_files import BinFiles
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.saved_dataset import IDS, SavedDataset
from orchestrator.data.digest import digest, digest_all
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.stored.bin_ids import open_bin_ids, open_files
from orchestrator.data.stored.given_ids import check_ids, tokenizer_of_ids
from orchestrator.data.stored.kept_tokens import find_kept, kept_name, kept_without_copies
from orchestrator.data.stored.shards import Shards, find_shards
from orchestrator.data.tokens.id_store import Tokens, dtype_for
from orchestrator.data.tokens.id_writing import CONVERSATION_IDS, WrittenIds, write_encoded
from orchestrator.data.tokens.tokenised import (
    Tokenised,
    TokenizerChoice,
    cache_folder,
    cached,
    save_ids,
    tokenise,
    without_copies,
)
from orchestrator.data.tokens.tokenizer import Tokenizer

CorpusIds = Tokenised | Shards


def open_ids(config: DataConfig, on_build: Callable[[], None] = lambda: None, adds_ends: bool = True) -> CorpusIds:
    """Return the ids of `config.source`. Raises DataError.

    `on_build` is called before work that may take long. `adds_ends` is that of `bin_ids.open_files`.
    """
    if (kept := find_kept(config)) is not None:
        return kept
    if (shards := find_shards(config.source)) is not None:
        return shards
    notes = Notes()
    corpus = open_corpus(config, notes)
    if isinstance(corpus, BinFiles):
        return open_bin_ids(corpus, config, notes, adds_ends)
    if isinstance(corpus, SavedDataset) and corpus.has_ids:
        return _open_saved_ids(corpus, config, notes, on_build)
    return tokenise(corpus, notes, config, on_build)


def gets_added_ends(config: DataConfig) -> bool:
    """Whether a source, or `data.validation`, has token ids to which the ends of their documents are added."""
    if config.tokenizer in ("bytes", "bpe"):
        return False
    sources = [source for source, _ in config.sources()]
    sources += [replace(config, source=config.validation, mix=[])] if config.validation else []
    for source in sources:
        with suppress(DataError):  # opening the source says what is wrong with it
            if find_shards(source.source) is None and isinstance(corpus := open_corpus(source), BinFiles):
                files = open_files(corpus, source, tokenizer_of_ids(source), Notes())
                if any(file.added_end is not None for file in files):
                    return True
    return False


def leaving_out_copies(corpus: CorpusIds, config: DataConfig) -> Callable[[], CorpusIds] | None:
    """Return what opens the corpus with only the first one of equal documents; None if that is not possible."""
    if isinstance(corpus, Shards):
        return corpus.without_copies if corpus.manifest.without_copies else None
    if config.kept_tokens and corpus.key == kept_name(config):  # its source may be another one by now
        once = kept_without_copies(corpus, config)
        return None if once is None else lambda: once
    return None if corpus.record.has_given_ids else lambda: without_copies(corpus, config)


def checked_tokenizer(corpus: CorpusIds, config: DataConfig) -> Tokenizer:
    """Return the tokenizer of a run. Raises DataError if the settings name another one than that of its shards."""
    if not isinstance(corpus, Shards) or config.tokenizer == "bytes":
        return corpus.tokenizer
    config = replace(config, tokenizer_hash=corpus.tokenizer_hash)
    if config.tokenizer == "bpe":
        if corpus.manifest.tokenizer_choice.startswith("bpe "):
            return corpus.tokenizer
    elif (named := TokenizerChoice(config).make(())).fingerprint == corpus.tokenizer_hash:
        return named if named.settings and not corpus.record.conversations else corpus.tokenizer
    raise DataError(
        f"data.source '{config.source}' has shards of another tokenizer than data.tokenizer={config.tokenizer}; use "
        "theirs by leaving that setting out, or write new shards with it."
    )


# Copies the `input_ids` of an already tokenised Hugging Face dataset into the cache, without their padding.
#
# Normally the rows are concatenated into one stream of tokens. A dataset for fine-tuning has negative `labels` for the
# tokens that do not count in the loss. Then each row stays a sample of its own, and is stored as conversations are: a
# token that does not count is written as `~id`, which is negative even for id 0.

_MASK = "attention_mask"
_LABELS = "labels"
_EXAMINED_ROWS = 1000
"""The number of first rows that decide whether the dataset is stored as a stream or as samples."""


def _open_saved_ids(dataset: SavedDataset, config: DataConfig, notes: Notes, on_build: Callable[[], None]) -> Tokenised:
    """Return the ids from the cache, after copying them if necessary. Raises DataError."""
    listing_notes = notes + Notes()  # a copy, since `write` clears `notes`
    tokenizer = tokenizer_of_ids(config)

    def rows() -> Iterator[Tokens]:
        return _rows(dataset, tokenizer.vocab_size, notes)

    def write(file: BinaryIO) -> WrittenIds:
        # Nothing predicts a row's first token, so its label does not matter.
        masks_tokens = any((row[1:] < 0).any() for row in islice(rows(), _EXAMINED_ROWS))
        notes.counts.clear()  # the rows are read more than once, and only the last pass may count
        dtype = CONVERSATION_IDS if masks_tokens else dtype_for(tokenizer.vocab_size)
        encoded = (
            (row if masks_tokens else _all_counted(row, config.source)).astype(dtype).tobytes() for row in rows()
        )
        # There is no text, so the ids also stand for the document that is hashed and compared.
        return write_encoded(((ids, ids) for ids in encoded), dtype, file)

    # Without a stamp, only reading all rows identifies the dataset.
    content = dataset.stamp() or digest_all(row.tobytes() for row in rows())
    key = digest(IDS, content, tokenizer.fingerprint, repr(sorted(tokenizer.settings.items())))
    return cached(
        cache_folder(config),
        key,
        listing_notes,
        on_build,
        lambda: save_ids(write, tokenizer, notes, config, key, given=True),
    )


def _rows(dataset: SavedDataset, vocab_size: int, notes: Notes) -> Iterator[Tokens]:
    """Yield each row's ids without padding, with `~id` where the label is negative. Empty rows are skipped."""
    for place, row in dataset.rows([name for name in (IDS, _MASK, _LABELS) if name in dataset.columns]):
        ids = np.asarray(row[IDS] or [])
        if len(ids) and (ids.ndim != 1 or ids.dtype.kind not in "iu"):
            raise DataError(f"{place} has no list of whole numbers in '{IDS}'; repair or remove it.")
        is_token = _per_token(row.get(_MASK), ids, 1) != 0
        ids, labels = check_ids(ids[is_token], vocab_size, place), _per_token(row.get(_LABELS), ids, 0)[is_token]
        if len(ids):
            yield np.where(labels < 0, ~ids, ids)
        else:
            notes.add(Topic.SKIPPED, "without token ids", place.rpartition("/")[2])


def _per_token(cell: Any, ids: Tokens, default: int) -> Tokens:
    """Return a cell as one number per token, or `default` for all tokens if it is none, such as a class label."""
    return np.asarray(cell) if isinstance(cell, list) and len(cell) == len(ids) else np.full(len(ids), default)


def _all_counted(row: Tokens, source: str) -> Tokens:
    """Return the plain ids of a row for the stream, which cannot mask tokens. Raises DataError if the row does."""
    if (row[1:] < 0).any():
        raise DataError(
            f"data.source '{source}' has labels that leave tokens out, but not in its first {_EXAMINED_ROWS} rows; "
            "shuffle it, or remove that column."
        )
    return np.where(row < 0, ~row, row)
