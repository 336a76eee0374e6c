"""Tokenises a corpus once per machine. All processes map the same file of token ids."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.user_folders import user_folder
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import Corpus, identity, open_corpus
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import corpus_fingerprint
from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.bpe import check_vocab_size, train_bpe
from orchestrator.data.tokens.building import one_builder
from orchestrator.data.tokens.id_writing import text_of, write_ids
from orchestrator.data.tokens.model_tokenizer import TokenizerFiles, read_tokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer, Tokenizer, restore

log = logging.getLogger(__name__)

_FORMAT = "4"
"""Format version of the cache. Increase it when the same corpus gives other ids or another record."""


@dataclass(frozen=True)
class Tokenised:
    """A corpus as token ids."""

    record: id_store.CorpusRecord
    ids: id_store.Tokens
    """Read-only memory map, shape [tokens]."""
    index: id_store.Tokens | None = None
    """Of conversations, shape [documents, 2]: the length of each, and the place of its first counted token, which is
    the length if it has none."""

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer that made the ids."""
        return restore(self.record.tokenizer, self.record.tokenizer_settings)


def open_tokenised(config: DataConfig, on_build: Callable[[], None] = lambda: None) -> Tokenised:
    """Return the corpus from the cache, after tokenising it if necessary.

    `on_build` is called before the corpus is tokenised, which may take long.

    Many processes may call this at the same time; one of them does the work. If the corpus has no `stamp`, the source
    is read completely each time to identify it. Raises DataError.
    """
    corpus = open_corpus(config)
    choice = _TokenizerChoice(config)
    key = digest(_FORMAT, identity(corpus), choice.identity())
    folder = cache_folder(config)
    with suppress(id_store.CacheMissError):
        return _load(folder, key)
    on_build()
    with _writable(folder), one_builder(folder / f"{key}.lock"):
        try:
            return _load(folder, key)
        except id_store.CacheMissError as miss:
            if miss.damaged:
                log.warning("cached corpus is damaged, building it again: %s", miss)
        _build(corpus, choice, folder, key)
        return _load(folder, key)


def _load(folder: Path, key: str) -> Tokenised:
    record, values = id_store.load(folder, key)
    index = values[record.tokens :].reshape(-1, 2) if record.conversations else None
    return Tokenised(record, values[: record.tokens] if record.conversations else values, index)


def cache_folder(config: DataConfig) -> Path:
    """Return `data.cache`, or `tessera` in the user's cache folder."""
    if config.cache:
        return Path(config.cache)
    return user_folder("XDG_CACHE_HOME", ".cache")


@dataclass(frozen=True)
class _TokenizerChoice:
    """The tokenizer that the settings choose, before it is trained or read."""

    config: DataConfig

    def identity(self) -> str:
        """Return the settings that, together with the corpus, determine the tokenizer."""
        name = self.config.tokenizer
        if name == "bpe":
            check_vocab_size(self.config.vocab_size)
            return f"bpe {self.config.vocab_size}"
        return name if name == "bytes" else self._files.identity()

    def make(self, documents: Iterable[bytes]) -> Tokenizer:
        """Train or read the tokenizer."""
        if self.config.tokenizer == "bytes":
            return ByteTokenizer()
        if self.config.tokenizer == "bpe":
            return train_bpe(documents, self.config.vocab_size)
        return self._files.parse()

    @cached_property
    def _files(self) -> TokenizerFiles:
        return read_tokenizer(self.config.tokenizer, self.config.tokenizer_revision)


def _build(corpus: Corpus, choice: _TokenizerChoice, folder: Path, key: str) -> None:
    """Tokenise the corpus into the cache."""
    id_store.delete_unused(folder)
    started = time.monotonic()
    tokenizer = choice.make(map(text_of, corpus))
    ids_path, _ = id_store.paths(folder, key)
    with atomic_write(ids_path, 0o644) as file:
        stream = write_ids(corpus, tokenizer, file)
    if not stream.documents:
        ids_path.unlink(missing_ok=True)
        raise DataError(f"data.source '{choice.config.source}' is empty; name a corpus with text in it.")
    record = id_store.CorpusRecord(
        tokens=stream.tokens,
        documents=stream.documents,
        bytes=stream.bytes,
        vocab_size=tokenizer.vocab_size,
        dtype=stream.dtype,
        fingerprint=corpus_fingerprint(stream.content, digest(stream.ids, str(tokenizer.vocab_size))),
        tokenizer=tokenizer.dump(),
        check=id_store.file_check(ids_path),
        tokenizer_settings=dict(tokenizer.settings),
        conversations=stream.conversations,
    )
    id_store.save_record(folder, key, record)
    log.info(
        "tokenised %d documents, %d bytes, into %d tokens in %.1f s: %s",
        record.documents, record.bytes, record.tokens, time.monotonic() - started, ids_path,
    )  # fmt: skip


@contextmanager
def _writable(folder: Path) -> Iterator[None]:
    """Create the folder. Raises DataError when the folder or a file in it cannot be written."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        yield
    except id_store.CacheMissError as miss:
        raise DataError(f"the cache folder {folder} lost a file ({miss}); set data.cache to another.") from miss
    except OSError as error:
        raise DataError(f"the cache folder {folder} cannot be written ({error}); set data.cache to another.") from error
