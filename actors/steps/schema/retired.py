"""Messages of earlier protocols, which programs may still import. `ChunkRequest` and its answers replace them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class RosterRequest:
    """Asked for a page of a roster."""

    digest: bytes
    offset: int


@dataclass(frozen=True)
class RosterPage:
    """Carried a page of a roster."""

    digest: bytes
    offset: int
    data: bytes


@dataclass(frozen=True)
class WeightsChunkRequest:
    """Asked for a chunk of frozen weights."""

    chunk: int


@dataclass(frozen=True)
class WeightsChunk:
    """Carried a chunk of frozen weights."""

    chunk: int


@dataclass(frozen=True)
class VocabularyPart:
    """Carried a part of a tokenizer."""

    offset: int
    size: int
    data: bytes
