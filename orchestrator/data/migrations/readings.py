"""The ways in which earlier releases have read or hashed the same data. A run's fingerprint shows which one it had."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import lesson_fingerprint
from orchestrator.data.stored.opening import gets_added_ends
from sharding.train_config import TrainConfig


class _Tokens(Protocol):
    fingerprint: str


def as_read_earlier[T: _Tokens](
    data: DataConfig, train: TrainConfig, fingerprint: str, read: Callable[[DataConfig, bool], T]
) -> T | None:
    """Return the data as an earlier release has read or hashed them, if that gives this fingerprint.

    `read` is `OpenTokens.read_as`. Releases up to 0.7.0 added no ends of documents to token ids.
    """
    if train.teaches and data.validation:
        tokens = read(replace(data, fingerprint=fingerprint), True)  # see `earlier_lesson_fingerprint`
        return tokens if tokens.fingerprint == fingerprint else None
    if gets_added_ends(data):
        with suppress(DataError):  # they may be too few then
            tokens = read(data, False)
            return tokens if tokens.fingerprint == fingerprint else None
    return None


def earlier_lesson_fingerprint(data: DataConfig, hashes: Sequence[str], layout: str) -> str:
    """Return the run's fingerprint if it has `data.validation` among a lesson's sources, as up to 0.12.0; else ""."""
    return data.fingerprint if data.fingerprint == lesson_fingerprint(hashes, layout) else ""
