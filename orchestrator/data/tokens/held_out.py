"""Leaves the documents of `data.left_out` out of a source that has copies of them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.conversations import Document
from orchestrator.data.corpus.corpus import Corpus, identity, open_corpus
from orchestrator.data.corpus.pairs import PAIR_FIELD
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.tokens.id_writing import text_of


def held_out_identities(config: DataConfig) -> list[str]:
    """Return what the key of a source in the cache needs of the sources that it leaves out."""
    found = []
    for corpus in _held_out(config):
        with suppress(DataError):
            found.append(identity(corpus))
    return found


def without_held_out(
    documents: Iterable[Document], config: DataConfig, notes: Notes, divide: Callable[[Corpus], Iterable[Document]]
) -> Iterator[Document]:
    """Yield the documents that no held-out source has.

    `divide` returns the documents of a held-out source in the form of `documents`.
    """
    held: set[str] = set()
    for corpus in _held_out(config):
        with suppress(DataError):
            held.update(map(_hash, _rows(divide(corpus), config)))
    for row in _rows(documents, config):
        if _hash(row) in held:
            notes.add(Topic.HELD_OUT)
        else:
            yield from row


def _held_out(config: DataConfig) -> Iterator[Corpus]:
    """Token ids have no documents. If a source cannot be read, whoever validates or evaluates on it says why."""
    fields = dict.fromkeys((config.field, DataConfig.field))  # an entry of a mix may have a field of its own
    for name in config.sources_left_out:
        for field in fields:
            with suppress(DataError):
                yield open_corpus(replace(config, source=name, validation=name, field=field))


def _rows(documents: Iterable[Document], config: DataConfig) -> Iterator[tuple[Document, ...]]:
    """The two answers of a pair stay together."""
    each = iter(documents)
    return zip(each, each, strict=False) if config.field == PAIR_FIELD else zip(each)


def _hash(row: tuple[Document, ...]) -> str:
    """Only what is said counts: a copy of a conversation may have further keys."""
    return digest(*(text_of(document).strip() for document in row))
