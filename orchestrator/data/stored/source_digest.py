"""Checks that a source is the one which the run's owner has signed, and that its shards are complete.

The owner signs a source's *digest*, which is the fingerprint of its tokens. For shards of format 2 or later, the digest
covers the hash of every block, so each read is checked. Any other source is only compared when it is opened.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from orchestrator.data.config import NO_CORPUS, DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import covers_blocks
from orchestrator.data.stored.opening import CorpusIds, open_ids
from orchestrator.data.stored.shards import find_shards


def source_digest(data: DataConfig, on_build: Callable[[], None] = lambda: None) -> str:
    """Return 24 characters that identify the tokens of one of `DataConfig.sources`, whatever its place and weight.

    Of shards, only the manifest is read. Text is tokenised first, after a call of `on_build`. Raises DataError.
    """
    return open_ids(data, on_build).record.fingerprint


def open_signed(data: DataConfig, digest: str, on_build: Callable[[], None] = lambda: None) -> CorpusIds:
    """Open the token ids of a source. Raises DataError unless the source has this `source_digest`.

    Read from the result: a source that is opened again may be another one by then. If `covers_blocks(digest)`, each
    read is checked against the digest.
    """
    # If shards were signed, look only for shards: whatever has replaced them is not worth downloading and tokenising.
    corpus = find_shards(data.source) if covers_blocks(digest) else open_ids(data, on_build)
    if corpus is None:
        raise DataError(f"data.source '{data.source}' has no shards that can be read; check the address and access.")
    if corpus.record.fingerprint != digest:
        raise DataError(
            f"data.source '{data.source}' is not what the run's owner has signed: it has the digest "
            f"{corpus.record.fingerprint} in place of {digest}; put the original back."
        )
    return corpus


def unchecked_sources(data: DataConfig) -> list[str]:
    """Return the sources, including `data.validation`, that are not shards of format 2 or later.

    It reads one manifest for each. Raises DataError.
    """
    names = _source_names(data)
    return [name for name in names if not (shards := find_shards(name)) or not covers_blocks(shards.record.fingerprint)]


def check_complete(data: DataConfig) -> None:
    """Raise DataError if a folder of shards among the sources or `data.validation` lacks a file, or a part of one.

    Training would otherwise stall at the first sample there, perhaps days later. It lists each folder once.
    """
    for name in _source_names(data):
        if (shards := find_shards(name)) is not None:
            shards.check_complete()


def _source_names(data: DataConfig) -> list[str]:
    if data.source == NO_CORPUS:
        return []
    validation = [replace(data, source=data.validation)] if data.validation else []
    sources = [source for source, _ in data.sources()]
    return [source.source for source in (*sources, *data.lesson_sources(), *validation)]
