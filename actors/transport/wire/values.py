"""Value types of the transport: tensors, peers and counters."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

import numpy as np
import numpy.typing as npt

from actors.transport.wire.schema import TrafficClass

Array = npt.NDArray[Any]
"""A tensor on the wire: a numpy array in C order with an allowed dtype."""


@dataclass(frozen=True)
class TensorSpec:
    """The dtype and shape of a tensor, which arrive before its values."""

    dtype: str
    """numpy name: float32, float16, uint16 (the bits of bfloat16), int8, uint8, int32 or int64."""
    shape: tuple[int, ...]

    @property
    def nbytes(self) -> int:
        """Bytes of its values."""
        total = np.dtype(self.dtype).itemsize
        for dim in self.shape:
            total *= dim
        return total


@dataclass(frozen=True)
class Peer:
    """A member as the transport needs it."""

    peer_id: str
    """Hex of its raw Ed25519 public key."""
    name: str
    address: str
    """Where it listens, `host:port`."""


class Path(StrEnum):
    """How a connection reaches a peer."""

    DIRECT = "direct"
    """One side has connected to the other one's address."""
    PUNCHED = "punched"
    """Directly, by NAT hole punching through the routers of both sides."""
    RELAYED = "relayed"
    """Through a third participant, or a `tessera relay`."""


class LinkState(StrEnum):
    """The state of a link, as users see it.

    dialing -> relayed -> direct or punched -> degraded -> broken -> lost, and back to any of the first three.
    """

    DIALING = "dialing"
    """The link has not formed yet."""
    DIRECT = "direct"
    PUNCHED = "punched"
    RELAYED = "relayed"
    """The link is up through a relay; see `Path`."""
    DEGRADED = "degraded"
    """The link is up, but the peer does not answer. Another connection is tried."""
    BROKEN = "broken"
    """The link has no connection. Messages wait for the next one."""
    STANDBY = "standby"
    """The link has no connection until the next message. Only in a large mesh."""
    LOST = "lost"
    """The peer was given up, and its messages were dropped."""


@dataclass(frozen=True)
class LinkInfo:
    """The current state of one link."""

    peer_id: str
    name: str
    up: bool
    """Whether both lanes are connected and their hellos accepted."""
    rtt_s: float | None
    """Smoothed round trip of pings in seconds; None before the first one."""
    sent_bytes: int
    """Frame bytes handed to the network, pings and repetitions after a break included."""
    received_bytes: int
    queued_bytes: int
    """Frame bytes that `send` accepted and the peer has not acknowledged."""
    arriving_s: float = 0.0
    """Time in which a tensor from the peer had arrived in part. Delays of the network do not count."""
    state: LinkState = LinkState.DIALING
    loss: float | None = None
    """The share of packets that this participant had to retransmit; None if the system does not report it."""
    bytes_per_s: float = 0.0
    """The bytes per second that were sent and received in the last seconds."""
    streams: int = 0
    """The parallel streams over which this participant sends large tensors; 0 if the bulk connection carries them."""


@dataclass(frozen=True)
class SentBytes:
    """Frame bytes (headers and tensors) accepted for sending since the transport started."""

    by_class: dict[TrafficClass, int] = field(default_factory=dict)
    boundary: dict[int, int] = field(default_factory=dict)
    """Boundary number -> bytes, for messages that have a `boundary` attribute."""

    @property
    def averaging(self) -> int:
        """Bytes of averaging between replicas."""
        return self.by_class.get(TrafficClass.AVERAGING, 0)

    @property
    def control(self) -> int:
        """Bytes of everything else, pings and acknowledgements included."""
        return self.by_class.get(TrafficClass.CONTROL, 0)
