"""Messages of earlier protocols, which programs may still import. `ChunkRequest` and its answers replace them."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.schema.message import Channel


class _Retired:
    """Has the class variables of `Message`. It is no subclass of it, because all of those are put on the wire."""

    channel = Channel.CONTROL
    after_end = members_only = is_direct = False


@dataclass(frozen=True)
class RosterRequest(_Retired):
    """Asked for a page of a roster."""

    after_end = is_direct = True

    digest: bytes
    offset: int


@dataclass(frozen=True)
class RosterPage(_Retired):
    """Carried a page of a roster."""

    after_end = True

    digest: bytes
    offset: int
    data: bytes


@dataclass(frozen=True)
class WeightsChunkRequest(_Retired):
    """Asked for a chunk of frozen weights."""

    is_direct = True

    chunk: int


@dataclass(frozen=True)
class WeightsChunk(_Retired):
    """Carried a chunk of frozen weights."""

    channel = Channel.CATCH_UP

    chunk: int


@dataclass(frozen=True)
class VocabularyPart(_Retired):
    """Carried a part of a tokenizer."""

    offset: int
    size: int
    data: bytes
