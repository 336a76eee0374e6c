"""Tokenises a corpus once per machine, into a cache from which all processes map the same file of token ids.

Begin with `open_tokenised`. It hashes the corpus and the settings that decide its ids into a *key*. `cached` loads the
entry with that key, or lets one process build it while the others wait. `id_store.py` has the format of the files.

`Notes` count what reading has taken, skipped or changed, for the summary at the start of a run. Notes about documents
are cached with the ids. Notes from listing the source's files are not, because an ignored file can come or go without
changing the key.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path

import numpy as np

from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.file_lock import FileLock
from checkpoint.storage.user_folders import user_folder
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import Corpus, identity, open_corpus
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError, all_held_out
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.documents import Document
from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.bpe import check_vocab_size, train_bpe
from orchestrator.data.tokens.column_store import StoredColumn, load_columns
from orchestrator.data.tokens.id_writing import MaskedRowError, text_of, write_ids
from orchestrator.data.tokens.model_tokenizer import TokenizerFiles, read_tokenizer, with_template
from orchestrator.data.tokens.preparation import (
    documents_of,
    held_out_identities,
)
from orchestrator.data.tokens.repeats import REPEAT
from orchestrator.data.tokens.tokenizer import ByteTokenizer, Tokenizer, fingerprint_of, restore

log = logging.getLogger(__name__)
_FORMAT = "12"
"""Format version of the cache. Increase it when the same corpus gives other ids or another record."""

_BUILD_TIMEOUT_S = 1800.0
"""Maximum wait for another process's build. Longer: a hung process blocks the others. Shorter: work is done twice."""


@dataclass(frozen=True)
class Tokenised:
    """A corpus as token ids."""

    record: id_store.CorpusRecord
    """The counts, the fingerprint and the tokenizer that are stored beside the ids."""
    ids: id_store.TokenSequence
    """Shape [tokens]; a read-only memory map if it is in the cache."""
    index: id_store.Tokens | None = None
    """The index of conversations or other rows, shape [documents, 2]; None for plain text. It has the length of each,
    and the position of its first token that counts in the loss, which is the length if none does."""
    repeats: id_store.Tokens = field(default_factory=lambda: np.empty(0, REPEAT))
    """A `REPEAT` record for each document that occurs more than once, in the order of the corpus."""
    notes: Notes = field(default_factory=Notes)
    """What was taken, left out and changed."""
    key: str = ""
    """The key of the corpus in the cache."""
    is_remote: bool = False
    """Whether reading ids takes a request over the network."""
    columns: tuple[StoredColumn, ...] = ()
    """The columns that the loss asks for."""

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer that made the ids."""
        return restore(self.record.tokenizer, self.record.tokenizer_settings)

    @property
    def separator(self) -> int | None:
        """The id of the token that follows each document; None if the tokenizer has none."""
        return self.tokenizer.separator

    @property
    def tokenizer_hash(self) -> str:
        """The fingerprint of the tokenizer."""
        dumped = self.record.tokenizer  # parsing it would take far longer
        return fingerprint_of(dumped) if dumped else ByteTokenizer.fingerprint


def open_tokenised(config: DataConfig, on_build: Callable[[], None] = lambda: None) -> Tokenised:
    """Return the corpus from the cache, after tokenising it if necessary.

    `on_build` is called before the corpus is tokenised, which may take long.

    Many processes may call this at the same time; one of them does the work. If the corpus has no `stamp`, the source
    is read completely each time to identify it. Raises DataError.
    """
    notes = Notes()
    return tokenise(open_corpus(config, notes), notes, config, on_build)


def tokenise(
    corpus: Corpus, notes: Notes, config: DataConfig, on_build: Callable[[], None], columns: tuple[str, ...] = ()
) -> Tokenised:
    """Do what `open_tokenised` does, for a corpus that `open_corpus` has already opened with `notes` and `columns`."""
    choice = TokenizerChoice(config)

    def make_tokenizer() -> Tokenizer:
        return choice.make(map(text_of, documents_of(corpus, config, Notes(), columns=columns)))

    names = choice.identity(), str(config.split_at_marks)
    return _entry(corpus, notes, config, on_build, columns, make_tokenizer, names)


def _entry(
    corpus: Corpus,
    notes: Notes,
    config: DataConfig,
    on_build: Callable[[], None],
    columns: tuple[str, ...],
    make_tokenizer: Callable[[], Tokenizer],
    names: Sequence[str],
) -> Tokenised:
    """Return a corpus from the cache, after building it if necessary. `names` identify the tokenizer."""
    listing_notes = notes + Notes()  # a copy, since `build` clears `notes`
    folder = cache_folder(config)
    key = digest(_FORMAT, identity(corpus), *names, repr(columns), *held_out_identities(config))

    def build(key: str, joins_rows: bool) -> None:
        tokenizer = make_tokenizer()
        notes.counts.clear()  # the corpus is read more than once, and only the last pass may count
        documents = documents_of(corpus, config, notes, tokenizer, columns=columns)
        try:
            _build(documents, tokenizer, notes, config, key, columns, joins_rows)
        except MaskedRowError:
            build(key, joins_rows=False)

    # The first entry joins rows of token ids into running text if it can: if they have no columns and no masked tokens.
    entry = cached(folder, key, listing_notes, on_build, partial(build, key, not columns))
    if config.joins_rows or entry.index is not None or not entry.record.has_given_ids:
        return entry
    # Only rows of ids that must stay apart get a second entry, so that no text is tokenised again for a change of order
    # or packing.
    key = digest(key, "not joined")
    return cached(folder, key, listing_notes, on_build, partial(build, key, False))


def without_copies(whole: Tokenised, config: DataConfig, on_build: Callable[[], None] = lambda: None) -> Tokenised:
    """Return `whole` with only the first of equal documents, as a cache entry of its own. Raises DataError."""
    key = key_without_copies(whole.key)

    def build() -> None:
        documents = enumerate(documents_of(open_corpus(config), config, Notes(), whole.tokenizer))
        _build(not_copies(documents, whole.repeats), whole.tokenizer, Notes(), config, key)

    return replace(cached(cache_folder(config), key, Notes(), on_build, build), notes=whole.notes)


def key_without_copies(key: str) -> str:
    """Return the key of what `without_copies` makes of the corpus with this key."""
    return digest(key, "without copies")


def not_copies[T](documents: Iterable[tuple[int, T]], repeats: id_store.Tokens) -> Iterator[T]:
    """Take pairs of number and document, and yield the documents that do not equal an earlier one."""
    # Both are in the order of the corpus, so one pass suffices, and no set of numbers has to fit into memory.
    copy_numbers = (int(repeat["number"]) for repeat in repeats if repeat["is_copy"])
    next_copy = next(copy_numbers, None)
    for number, document in documents:
        if number == next_copy:
            next_copy = next(copy_numbers, None)
        else:
            yield document


def cached(folder: Path, key: str, left: Notes, on_build: Callable[[], None], build: Callable[[], None]) -> Tokenised:
    """Return the cache entry with this key, after building it if it is missing or damaged. Raises DataError.

    Args:
        folder: the cache.
        key: names the entry.
        left: notes that are not cached, such as which files were left out. They are added to the entry's own.
        on_build: called before the long wait, whether this process builds or another one.
        build: saves the entry under `key`.
    """
    with suppress(id_store.CacheMissError):
        return _load(folder, key, left)
    on_build()
    with _writable(folder), one_builder(folder / f"{key}.lock"):
        try:  # another process may have built it while this one waited for the lock
            return _load(folder, key, left)
        except id_store.CacheMissError as miss:
            if miss.damaged:
                log.warning("cached corpus is damaged, building it again: %s", miss)
        build()
        return _load(folder, key, left)


def load_tokenised(folder: Path, key: str) -> Tokenised:
    """Return the corpus with this key in a folder. Raises CacheMissError."""
    return _load(folder, key, Notes())


def _load(folder: Path, key: str, left: Notes) -> Tokenised:
    record, values = id_store.load(folder, key)
    # For conversations, the index follows the ids in the same array.
    index = values[record.tokens :].reshape(-1, 2) if record.conversations else None
    ids = values[: record.tokens] if record.conversations else values
    repeats = id_store.load_repeats(folder, key, record)
    columns = load_columns(id_store.paths(folder, key)[0], record)
    return Tokenised(record, ids, index, repeats, left + Notes(record.notes), key, columns=columns)


def cache_folder(config: DataConfig) -> Path:
    """Return `data.cache`, or `tessera` in the user's cache folder."""
    if config.cache:
        return Path(config.cache)
    return user_folder("XDG_CACHE_HOME", ".cache")


@dataclass(frozen=True)
class TokenizerChoice:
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
        return chosen_tokenizer(self.config)


def chosen_tokenizer(config: DataConfig) -> TokenizerFiles:
    """Read the tokenizer that the settings name, with their chat template. Raises DataError."""
    files = read_tokenizer(config.tokenizer, config.tokenizer_revision).as_run_has_it(config.tokenizer_hash)
    return with_template(files, config.chat_template)


def named_tokenizer(config: DataConfig) -> Tokenizer:
    """Return the tokenizer of settings that learn none from their corpus. Raises DataError."""
    return ByteTokenizer() if config.tokenizer == "bytes" else chosen_tokenizer(config).parse()


def tokenise_like(
    other: Tokenizer, config: DataConfig, on_build: Callable[[], None], columns: tuple[str, ...] = ()
) -> Tokenised:
    """Tokenise a corpus with the tokenizer of another, so that one model can read both. Raises DataError."""
    notes = Notes()
    names = other.fingerprint, repr(sorted(other.settings.items()))
    return _entry(open_corpus(config, notes, columns), notes, config, on_build, columns, lambda: other, names)


def empty_source(config: DataConfig, notes: Notes) -> DataError:
    """Return the error for a source without documents. It names a reason if rows were held out or skipped."""
    if notes.total(Topic.HELD_OUT):
        return all_held_out(config.source)
    skipped = "".join(
        f" ({number:,} of its rows are left out: {why})" for why, number, _ in notes.of(Topic.SKIPPED)[-1:]
    )
    return DataError(f"data.source '{config.source}' is empty{skipped}; name a corpus with text in it.")


def _build(
    documents: Iterable[Document],
    tokenizer: Tokenizer,
    notes: Notes,
    config: DataConfig,
    key: str,
    columns: tuple[str, ...] = (),
    joins_rows: bool = False,
) -> None:
    """Create the cache entry `key`: first the file of ids, and then the record that describes it.

    Raises DataError, also if there is no document, and MaskedRowError.
    """
    folder = cache_folder(config)
    started = time.monotonic()
    id_store.delete_unused(folder)
    ids_path, _ = id_store.paths(folder, key)
    with atomic_write(ids_path, 0o644) as file:
        written = write_ids(documents, tokenizer, file, notes, joins_rows, columns, folder)
    if not written.tokens and not written.conversations:
        ids_path.unlink(missing_ok=True)
        raise empty_source(config, notes)
    record = id_store.CorpusRecord(
        tokens=written.tokens,
        documents=written.documents,
        bytes=written.bytes,
        vocab_size=tokenizer.vocab_size,
        dtype=written.dtype,
        fingerprint=written.fingerprint(tokenizer.vocab_size),
        tokenizer=tokenizer.dump(),
        check=id_store.file_check(ids_path),
        tokenizer_settings=dict(tokenizer.settings),
        conversations=written.conversations,
        repeats=written.repeats,
        copies=written.copies,
        notes=notes.counts,
        has_given_ids=written.has_given_ids,
        columns=written.columns,
        token_columns=written.token_columns,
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


@contextmanager
def one_builder(path: Path, timeout_s: float = _BUILD_TIMEOUT_S) -> Iterator[None]:
    """Hold a lock on the file `path` while building. Others wait for up to `timeout_s` seconds, then build as well.

    The lock only saves work: files are written atomically, so two processes may build at the same time, as they do on
    file systems without locks. Raises OSError when the lock file cannot be created.
    """
    lock = FileLock(path)
    if not lock.acquire():
        log.info("another process is tokenising the corpus; waiting for %s", path)
        if not lock.wait(timeout_s):
            log.warning("another process has held %s until the deadline; building without it", path)
    try:
        yield
    finally:
        lock.release(delete=True)
