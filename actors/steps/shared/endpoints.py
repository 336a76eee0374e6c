"""The step protocol's view of direct links: the addresses of a participant's ranks, and handles for tensors.

Inside one cluster, tensors go from device to device. Participants tell each other their `Endpoint`, to form such links.
A message then carries only a small `Handle`, with which the receiver's shards pull the tensor.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

import numpy as np

from actors.steps.shared.shard_jobs import Payload

MAX_PEERS = 32
"""The most participants with which one forms links. On a GPU, each takes memory, and some of CUDA's streams."""


@dataclass(frozen=True)
class Endpoint:
    """The ranks of one build of a participant's shards."""

    id: int
    """A positive number that tells it from all other builds."""
    addresses: tuple[str, ...]
    """`host:port` of each rank."""
    secret: bytes = field(repr=False)
    """A rank serves only peers that present this secret."""
    device: str = "cpu"
    """The kind of the devices. Only ranks of one kind can be linked."""
    tensor_parallel: int = 1
    split: str = ""
    """Says how the ranks divide their stage. With equal splits, each rank needs only its counterpart."""
    context_parallel: int = 1


class Handle(IntEnum):
    """The columns of a handle: an int64 array that takes an activation's place in a message, with a row for each of its
    rows. So data parallel ranks divide and join handles as they do tensors."""

    ENDPOINT = 0
    """The id of the endpoint that has the row."""
    JOB = 1
    RANK = 2
    """The first of the ranks that have it. Context parallel ranks have a part of its tokens each."""
    COPIES = 3
    """The number of tensor parallel ranks that offer the same tokens."""
    ROW = 4
    """Its place among that rank's rows."""
    TOKENS = 5


def has_handle(payload: Payload) -> bool:
    """Whether a message's first tensor is a handle. The dense codec, which direct links need, sends no integers."""
    if not isinstance(payload, tuple) or not payload or not isinstance(payload[0], np.ndarray):
        return False
    return bool(payload[0].dtype == np.int64 and payload[0].shape[1:] == (len(Handle),))
