"""Reopens data as an earlier release has read or hashed it, so that a stored run keeps its tokens.

`OpenTokens.open` comes here when the data has another fingerprint than the run has recorded. Each earlier reading that
could apply is tried, and the one that gives the recorded fingerprint is used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple, Protocol

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.saved_dataset import SavedDataset
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import lesson_fingerprint
from orchestrator.data.stored.opening import gets_added_ends
from orchestrator.data.stored.shards import find_shards
from sharding.train_config import TrainConfig


class _Tokens(Protocol):
    fingerprint: str


def as_read_earlier[T: _Tokens](
    data: DataConfig, train: TrainConfig, fingerprint: str, read: Callable[[DataConfig, bool], T]
) -> T | None:
    """Return the data as an earlier release has read or hashed them, if that gives this fingerprint.

    `read` is `OpenTokens.read_as`. Releases up to 0.7.0 added no ends of documents to token ids, and those up to
    0.13.0 joined the `input_ids` of a saved dataset even with `data.packing`.
    """
    if train.teaches and data.validation:
        tokens = read(replace(data, fingerprint=fingerprint), True)  # see `earlier_lesson_fingerprint`
        return tokens if tokens.fingerprint == fingerprint else None
    if was_joined(data):
        with suppress(DataError):
            if read(data, True).fingerprint == fingerprint:
                return None
        with suppress(DataError):
            if (tokens := read(replace(data, join_rows=True), True)).fingerprint == fingerprint:
                return tokens
    if gets_added_ends(data):
        with suppress(DataError):  # they may be too few then
            tokens = read(data, False)
            return tokens if tokens.fingerprint == fingerprint else None
    return None


class EarlierReading(NamedTuple):
    """The arguments of `OpenTokens.read_as`."""

    data: DataConfig
    adds_ends: bool


def earlier_reading(data: DataConfig) -> EarlierReading | None:
    """Return how an earlier release has read a single source, as `as_read_earlier` describes; None if as today."""
    if gets_added_ends(data):
        return EarlierReading(data, adds_ends=False)
    if was_joined(data):
        return EarlierReading(replace(data, join_rows=True), adds_ends=True)
    return None


def was_joined(data: DataConfig) -> bool:
    """Whether `data.packing` keeps rows apart that release 0.13.0 may have joined: the ids of a saved dataset."""
    if not data.packing or data.join_rows is not None:
        return False
    for source in data.all_sources():
        with suppress(DataError):  # opening the source says what is wrong with it
            corpus = find_shards(source.source) or open_corpus(source)
            if isinstance(corpus, SavedDataset) and corpus.has_ids:
                return True
    return False


def earlier_lesson_fingerprint(data: DataConfig, hashes: Sequence[str], layout: str) -> str:
    """Return the run's fingerprint if it has `data.validation` among a lesson's sources, as up to 0.12.0; else ""."""
    return data.fingerprint if data.fingerprint == lesson_fingerprint(hashes, layout) else ""
