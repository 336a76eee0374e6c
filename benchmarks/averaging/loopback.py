"""Exact averaging on loopback: the all-reduce over participants' transports, each in its own process, beside gloo.

Ours includes TLS, the hash of every chunk and the norm. gloo sends plain bytes and only adds.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import tempfile
import time
from collections.abc import Coroutine, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median
from threading import Barrier
from typing import Any

import numpy as np

from actors.messaging.registry import build_registry
from actors.messaging.send_queues import SendQueues
from actors.messaging.tensor_admission import MIN_KEPT
from actors.steps.averaging.allreduce import AllReduce, SliceOut
from actors.steps.averaging.messages import GradientSlice
from actors.steps.core.arrays import Float32
from actors.transport.connections.profile import PROFILES
from actors.transport.security.identity import Identity, Owner
from actors.transport.tcp import TcpTransport
from actors.transport.wire.values import Array, Peer

CASES = ((64, 2), (16, 8))
"""MiB of the vector, and replicas."""
ROUNDS = 7
"""The median of so many counts. Another one before them is not measured."""
RUN_ID = "bench"
TIMEOUT_S = 120.0

Span = tuple[float, float]
"""Begin and end of a round at one replica, by the machine's monotonic clock."""


def figures(*, gloo: bool = True) -> dict[str, float]:
    """Return the seconds from the first replica's begin to the last one's end, for each case."""
    found = {}
    for mbytes, replicas in CASES:
        for name, seconds in measure(mbytes << 18, replicas, gloo=gloo).items():
            found[f"{name}_{mbytes}mb_{replicas}_s"] = seconds
    return found


def measure(length: int, replicas: int, *, gloo: bool = True) -> dict[str, float]:
    """Return the seconds of `average` and `gloo` for a vector of so many elements."""
    context = multiprocessing.get_context("spawn")
    with (
        tempfile.TemporaryDirectory(prefix="tessera-bench-") as name,
        context.Manager() as manager,
        ProcessPoolExecutor(replicas, context) as pool,
    ):
        owner = Owner.create(Path(name) / "owner")
        for rank in range(replicas):
            identity = Identity.load_or_create(Path(name) / str(rank))
            identity.install(owner.issue(identity.public_key, f"replica-{rank}", RUN_ID), owner.ca_pem)
        barrier = manager.Barrier(replicas, timeout=TIMEOUT_S)
        found = {}
        for key, replica in (("average", _our_replica), ("gloo", _gloo_replica))[: 1 + gloo]:
            futures = [pool.submit(replica, Path(name), rank, length, barrier) for rank in range(replicas)]
            rounds = list(zip(*(future.result() for future in futures), strict=True))[1:]
            found[key] = median(max(end for _, end in one) - min(begin for begin, _ in one) for one in rounds)
        return found


def _our_replica(folder: Path, rank: int, length: int, barrier: Barrier) -> list[Span]:
    return asyncio.run(_Replica(folder, rank, barrier).run(length))


def _gloo_replica(folder: Path, rank: int, length: int, barrier: Barrier) -> list[Span]:
    import torch
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder / 'gloo'}", rank=rank, world_size=barrier.parties)
    spans = []
    values = torch.empty(length)
    for _ in range(1 + ROUNDS):
        values.fill_(rank)
        barrier.wait()
        began = time.monotonic()
        dist.all_reduce(values)
        spans.append((began, time.monotonic()))
    dist.destroy_process_group()
    return spans


class _Replica:
    """The transport, send queues and all-reduce of a participant. Implements `TransportEvents`."""

    def __init__(self, folder: Path, rank: int, barrier: Barrier) -> None:
        self._folder = folder
        self._rank = rank
        self._barrier = barrier
        self._up: asyncio.Queue[str] = asyncio.Queue()
        self._slices: asyncio.Queue[tuple[str, GradientSlice, Array]] = asyncio.Queue()
        self._tasks: list[asyncio.Task[None]] = []

    async def run(self, length: int) -> list[Span]:
        """Connect to the others, and average with them. Raises RuntimeError for a wrong sum."""
        identity = Identity.load_or_create(self._folder / str(self._rank))
        transport = TcpTransport(identity, RUN_ID, build_registry(), self, PROFILES["local"], max_kept=MIN_KEPT)
        address = await transport.listen("127.0.0.1", 0)
        (self._folder / f"{self._rank}.peer").write_text(f"{identity.peer_id} {identity.name} {address}")
        await asyncio.to_thread(self._barrier.wait)
        peers = [Peer(*path.read_text().split()) for path in self._folder.glob("*.peer")]
        transport.set_members({peer.peer_id: peer for peer in peers})
        for _ in peers[1:]:
            await asyncio.wait_for(self._up.get(), TIMEOUT_S)
        queues = SendQueues(transport, lambda payload: payload, self._spawn, lambda peer, reason: None)  # type: ignore[arg-type, return-value]
        group = sorted(peer.peer_id for peer in peers)
        spans = []
        values = np.empty(length, np.float32)
        for _ in range(1 + ROUNDS):
            values.fill(self._rank)
            await asyncio.to_thread(self._barrier.wait)
            began = time.monotonic()
            await asyncio.wait_for(self._average(group, identity.peer_id, values, queues), TIMEOUT_S)
            spans.append((began, time.monotonic()))
            await asyncio.to_thread(self._barrier.wait)  # the sums that are still being sent lie in `values`
            if (values != sum(range(len(peers)))).any():
                raise RuntimeError("the sum is wrong")
        await transport.close()
        return spans

    async def _average(self, group: Sequence[str], me: str, values: Float32, queues: SendQueues) -> None:
        def send(slices: list[SliceOut]) -> None:
            for out in slices:
                queues.put(out.to, GradientSlice(0, 0, 0, 0, out.phase, out.chunk), (out.values,))

        reduce = AllReduce(group, me, values, in_place=True)
        while not reduce.complete:
            send(reduce.start(reduce.begun, reduce.begun + reduce.may_begin))
            peer, message, array = await self._slices.get()
            send(reduce.receive(peer, message.phase, message.chunk, array))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(asyncio.create_task(work))

    def on_message(self, peer_id: str, message: object, tensors: tuple[Array, ...]) -> None:
        """Queue a slice."""
        assert isinstance(message, GradientSlice)
        self._slices.put_nowait((peer_id, message, tensors[0]))

    def on_peer_up(self, peer_id: str) -> None:
        """Count the link."""
        self._up.put_nowait(peer_id)

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        """Do nothing: a round has a deadline."""

    def admit(self, peer_id: str, message: object, specs: object) -> str | None:
        """Accept everything."""
        return None

    def on_slowed(self, peer_id: str) -> None:
        """Do nothing: the round takes longer."""

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        """Do nothing: a round has a deadline."""
