"""The jobs that the step protocol gives to a participant's shards, and the payloads that jobs and messages carry.

A `Job` is one pass of one microbatch. Tensors are opaque to the protocol: it passes on what shards and peers give it.
`TokensOf` and `ChunkOf` are placeholders for data that is read only when it is sent or computed.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Protocol


class Purpose(StrEnum):
    """What a microbatch is computed for."""

    TRAIN = "train"
    VALIDATE = "validate"


Tensors = tuple[Any, ...]
"""Arrays in wire form."""


@dataclass(frozen=True)
class TokensOf:
    """Stands for the token ids of a microbatch; the participant looks them up when it sends or computes them."""

    step: int
    index: int
    purpose: Purpose


class ChunkSource(Protocol):
    """A state or an average that others can fetch in chunks."""

    @property
    def hashes(self) -> tuple[bytes, ...]:
        """Hash of each chunk; see `actors.steps.shared.arrays.digest`."""

    def read(self, chunk: int) -> Any:
        """Return a chunk, float32. Raises OSError."""


@dataclass(frozen=True)
class ChunkOf:
    """Stands for a chunk; the participant reads it when it sends it, so that waiting messages take no memory."""

    source: ChunkSource
    chunk: int


Payload = Tensors | TokensOf | ChunkOf


class JobKind(StrEnum):
    """What a shard computes."""

    FORWARD = "forward"
    LOSS = "loss"
    """Last stage in training: forward, loss and backward at once."""
    BACKWARD = "backward"
    WEIGHTS = "weights"
    """Weight gradients of a microbatch, if the schedule computes them apart from its backward pass."""
    EVALUATE = "evaluate"
    """Last stage in validation: forward and loss."""


COUNTED = (JobKind.LOSS, JobKind.BACKWARD)
"""After these jobs, a shard has the gradient of a microbatch, or what it needs to compute it."""


class NotFinite(StrEnum):
    """Where a job has met a NaN or an infinite value."""

    INPUT = "input"
    """In what a neighbour has sent. The job has added nothing to what the shards hold."""
    RESULT = "result"
    """In what the shards have computed, in this job or an inner step before it. Their work has to be discarded."""


@dataclass(frozen=True)
class PartFailure:
    """An exception in a user's part."""

    summary: str
    """Such as `the loss 'focal' has raised KeyError: 'gamma'`."""
    traceback: str


@dataclass(frozen=True)
class Job:
    """One computation of this participant's shards."""

    kind: JobKind
    step: int
    index: int
    purpose: Purpose
    payload: Payload
    number: int = 0
    """A number that differs from that of all other jobs of this participant."""
    counts: bool = True
    """False if another replica of the stage has counted the microbatch, so that it only passes through."""
    tests_values: bool = False
    """Whether the shards test that its input and its result are finite; see `Computed.not_finite`."""
    reader: str = ""
    """The peer that will pull the result over a direct link. The result is then a handle; see `endpoints.py`."""
    traces_values: bool = False
    """Whether the shards find out where a value is first not finite; see `Computed.origin`."""


def tokens_sent(forward: Tensors) -> int:
    """Return the tokens in each row of an activation, by the labels that travel with it; 0 if none do."""
    return next((tensor.shape[1] for tensor in reversed(forward[1:]) if tensor.ndim == 2), 0)


def answers_tokens(gradient: Tensors, tokens: int) -> bool:
    """Whether a gradient can belong to rows of this length. Microbatches are trimmed, so their lengths differ."""
    if not (tokens and gradient):
        return True
    return gradient[0].shape[1:2] in ((), (tokens,))  # it has no axis of tokens, or one of this length
