"""Opens `data.source` as a *corpus*: an iterable of documents that have the same order on every participant.

`open_corpus` chooses the kind: the standard library, a shipped example, a dataset of the Hub, a saved dataset, files of
token ids, or files of text and rows. A corpus's *stamp* changes with its content, so that the cache of token ids can be
looked up without reading the corpus.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from orchestrator.data.addresses import as_file_address
from orchestrator.data.config import (
    EXAMPLE_FACTS,
    EXAMPLE_ORDINARY,
    EXAMPLE_SPEECHES,
    NAMED_SOURCES,
    STANDARD_LIBRARY,
    DataConfig,
)
from orchestrator.data.corpus.bin_files import BinFiles, bin_files, megatron_file
from orchestrator.data.corpus.files import TextFiles, selected_files
from orchestrator.data.corpus.hub_dataset import HubDataset
from orchestrator.data.corpus.saved_dataset import SavedDataset, saved_files
from orchestrator.data.corpus.selection import file_key
from orchestrator.data.corpus.speeches import speech_files
from orchestrator.data.corpus.standard_library import StandardLibrary
from orchestrator.data.digest import digest_all
from orchestrator.data.errors import DataError, no_columns
from orchestrator.data.formats.encodings import check_encoding
from orchestrator.data.formats.reading import Reading
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.numbers import IDS
from orchestrator.environment.installation.run_configs import FACTS, ORDINARY


class Corpus(Protocol):
    """Documents as bytes, normally UTF-8. Invalid UTF-8 is accepted. Rows may be conversations instead."""

    def __iter__(self) -> Iterator[Document]:
        """Yield the documents of the source in order, without empty ones. Raises DataError."""

    def stamp(self) -> str | None:
        """Return a value that changes with the content, without reading it; None if the source has no reliable one."""


def check_source(config: DataConfig) -> None:
    """Raise DataError for the mistakes that show without opening the source."""
    if not config.source:
        raise DataError("data.source is empty; name the data to train on.")
    check_encoding(config.encoding)


def open_corpus(config: DataConfig, notes: Notes | None = None, columns: tuple[str, ...] = ()) -> Corpus:
    """Return the corpus that `config.source` names. `notes` receives what it leaves out, now and when read.

    Its documents carry these `columns` of their rows.
    Raises DataError when the source does not exist. Errors inside the source are raised during iteration.
    """
    if config.field == IDS and _has_only_text(config):  # such as the validation of a run that trains on ids
        config = replace(config, field=DataConfig.field)
    return _opened(config, notes, columns)


def has_ids_beside_text(config: DataConfig) -> bool:
    """Whether the first row of a source has token ids, and a text or conversation that is read in their place."""
    return _first_document(config)[1]


def _has_only_text(config: DataConfig) -> bool:
    document, has_ids = _first_document(config)
    return isinstance(document, bytes) and not has_ids


def _first_document(config: DataConfig) -> tuple[Document | None, bool]:
    """Return the first document that the default field gives, and whether its row has unread token ids."""
    notes = Notes()
    with suppress(DataError):  # reading the whole source says what is wrong
        corpus = _opened(replace(config, field=DataConfig.field), notes)
        if not isinstance(corpus, BinFiles):
            return next(iter(corpus), None), bool(notes.total(Topic.BESIDE_TEXT))
    return None, False


def _opened(config: DataConfig, notes: Notes | None, columns: tuple[str, ...] = ()) -> Corpus:
    check_source(config)
    if config.source == STANDARD_LIBRARY:
        if columns:
            raise no_columns(f"data.source '{STANDARD_LIBRARY}'", columns, "plain text")
        return StandardLibrary()
    is_validation = config.source == config.validation
    reading = Reading(config.encoding, config.format, config.split_at_marks, notes or Notes(), columns=columns)
    reading = replace(reading, is_validation=is_validation, held_out=frozenset(_held_out_files(config)))
    if config.source == EXAMPLE_FACTS:
        return TextFiles(str(FACTS), config.field, reading)
    if config.source == EXAMPLE_ORDINARY:
        return TextFiles(str(ORDINARY), config.field, reading)
    if config.source == EXAMPLE_SPEECHES:
        return TextFiles(speech_files(), config.field, reading)
    if _is_dataset(config.source):
        return replace(HubDataset.parse(config.source, config.field, notes), columns=columns)
    listing = selected_files(megatron_file(as_file_address(config.source)), reading)
    if (saved := saved_files(listing, config.source, reading)) is not None:
        return SavedDataset(config.source, config.field, reading, saved)
    ids = bin_files(listing, config.source, reading, config.id_type)
    return ids or TextFiles(config.source, config.field, reading, listing)


def _held_out_files(config: DataConfig) -> Iterator[Hashable]:
    """Yield the `file_key` of each file that the run validates or evaluates on."""
    for source in config.sources_left_out:
        if source in NAMED_SOURCES or _is_dataset(source):
            continue
        with suppress(DataError, OSError):  # whoever validates or evaluates on it says what is wrong
            listing = selected_files(megatron_file(as_file_address(source)), Reading(is_validation=True))
            yield from (file_key(listing.file_system, listing.folder + name) for name in listing.names)


def _is_dataset(source: str) -> bool:
    return source.startswith("hf:") and "://" not in source


def content_hash(corpus: Corpus) -> str:
    """Return the hash of all documents. It does not depend on paths or times. Reads the whole source."""
    return digest_all(part for document in corpus for part in _content(document))


def _content(document: Document) -> Iterator[bytes]:
    yield bytes(document)
    if not isinstance(document, bytes):
        for numbers in document.columns.values():
            yield f"{numbers.dtype} {numbers.shape}".encode() + numbers.tobytes()


def identity(corpus: Corpus) -> str:
    """Return the key of the corpus in the cache: the stamp, or without one the hash of the content."""
    return corpus.stamp() or content_hash(corpus)
