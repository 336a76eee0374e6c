"""Frozen weights on their way to a replica that cannot get them from their source. Only runs with LoRA send these."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.core.arrays import average_digest
from actors.steps.schema.message import Channel, Message


@dataclass(frozen=True)
class WeightsRequest(Message):
    """To every replica of this stage: offer its frozen weights."""


@dataclass(frozen=True)
class WeightsOffer(Message):
    """To a replica that asked: the bytes of the stage's tensors, one after the other, can be fetched here.

    Names and shapes follow from the run's settings. The bytes travel as if they were float32, filled up with zeros.
    """

    types: tuple[str, ...]
    """Of each tensor, as safetensors names them."""
    chunks: tuple[bytes, ...]
    """Hash of each chunk; see `actors.steps.core.arrays.digest`."""

    @property
    def digest(self) -> str:
        """A hash of all that is offered."""
        return average_digest((" ".join(self.types).encode(), *self.chunks))


@dataclass(frozen=True)
class WeightsChunkRequest(Message):
    """To a provider: send this chunk."""

    chunk: int


@dataclass(frozen=True)
class WeightsChunk(Message):
    """A requested chunk, with its tensor beside it."""

    channel = Channel.CATCH_UP

    chunk: int


@dataclass(frozen=True)
class WeightsUnavailable(Message):
    """To a replica that asked: they cannot be fetched here now."""

    lacks: bool
    """The sender cannot get them from their source either."""
