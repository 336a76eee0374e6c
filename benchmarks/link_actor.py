"""Actors that have only the transport and the shard calls of a participant, for benchmarks."""

from __future__ import annotations

import asyncio
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any

import numpy as np
import ray

if TYPE_CHECKING:
    from actors.interface.spec import ParticipantSpec


@ray.remote(num_cpus=0, max_concurrency=16)
class LinkActor:
    """One end of a link like that of a MeshActor. The other end acknowledges each tensor."""

    def __init__(self, spec: ParticipantSpec) -> None:
        self._spec = spec
        self._transport: Any = None
        self._other = ""
        self._acknowledged = asyncio.Event()
        self._connected = asyncio.Event()

    async def open(self) -> tuple[str, bytes]:
        """Make an identity; return (peer id, public key)."""
        from actors.transport.security.identity import Identity

        self._identity = Identity.load_or_create(Path(tempfile.mkdtemp(prefix="tessera-")))
        return self._identity.peer_id, self._identity.public_key

    async def listen(self, cert_pem: bytes, ca_pem: bytes) -> str:
        """Listen; return host:port."""
        from actors.messaging.registry import build_registry
        from actors.transport.connections.profile import PROFILES
        from actors.transport.tcp import TcpTransport

        self._identity.install(cert_pem, ca_pem)
        self._transport = TcpTransport(
            self._identity, self._spec.run_id, build_registry(), self, PROFILES["local"], None
        )
        return str(await self._transport.listen("127.0.0.1", 0))

    async def join(self, peers: list[tuple[str, str, str]]) -> None:
        """Connect to the other actor and wait until the link is up."""
        from actors.transport.wire.values import Peer

        self._other = next(peer for peer, _, _ in peers if peer != self._identity.peer_id)
        self._transport.set_members({peer: Peer(peer, name, address) for peer, name, address in peers})
        await asyncio.wait_for(self._connected.wait(), 30)

    async def send(self, size: int, times: int) -> float:
        """Send tensors of `size` bytes and wait for each acknowledgement; return the seconds for one."""
        from actors.steps.averaging.messages import AllReducePhase, GradientSlice
        from actors.transport.wire.deadline import Deadline

        array = np.random.default_rng(0).normal(size=size // 4).astype(np.float32)
        began = time.perf_counter()
        for _ in range(times):
            self._acknowledged.clear()
            message = GradientSlice(0, 0, 0, 0, AllReducePhase.SCATTER, 0)
            await self._transport.send(self._other, message, (array,), deadline=Deadline.after(30))
            await asyncio.wait_for(self._acknowledged.wait(), 30)
        return (time.perf_counter() - began) / times

    async def shard_round_trip(self, size: int, times: int) -> float:
        """Return the median seconds of a call to a shard actor with a tensor of `size` bytes, without computation."""
        from actors.shards.direct_channel import DirectChannel

        shard = EchoActor.remote()  # type: ignore[attr-defined]
        channel = await DirectChannel.open(await shard.listen.remote())
        array = np.zeros(size // 4, np.float32)
        seconds = []
        for _ in range(times):
            began = time.perf_counter()
            await channel.call("echo", array)
            seconds.append(time.perf_counter() - began)
        channel.close()
        return median(seconds)

    # TransportEvents

    def on_message(self, peer_id: str, message: object, tensors: tuple[Any, ...]) -> None:
        """Handle a tensor or its acknowledgement."""
        from actors.steps.consensus.membership_messages import Abort

        if tensors:
            self._acknowledging = asyncio.get_running_loop().create_task(self._acknowledge(peer_id))
        elif isinstance(message, Abort):
            self._acknowledged.set()

    async def _acknowledge(self, peer_id: str) -> None:
        from actors.steps.consensus.membership_messages import Abort
        from actors.transport.wire.deadline import Deadline

        await self._transport.send(peer_id, Abort("ack"), deadline=Deadline.after(30))

    def on_peer_up(self, peer_id: str) -> None:
        """The link is up."""
        self._connected.set()

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        """Do nothing: calls that wait have deadlines."""

    def admit(self, peer_id: str, message: object, specs: Any) -> str | None:
        """Accept everything."""
        return None

    def on_slowed(self, peer_id: str) -> None:
        """Do nothing: such a peer is only read more slowly."""

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        """Do nothing: nothing is refused."""


@ray.remote(num_cpus=0)
class EchoActor:
    """Takes the place of a ShardActor, without computation."""

    def listen(self) -> str:
        """Take calls as a shard that trains does."""
        from actors.shards.direct_channel import listen

        return listen(self, overlaps=True)

    def echo(self, array: np.ndarray) -> np.ndarray:
        """Return a copy of the tensor."""
        return array.copy()
