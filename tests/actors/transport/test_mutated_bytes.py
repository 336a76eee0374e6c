"""Ten thousand mutated handshakes and frames change nothing, and leave the memory as it was.

The bytes reach the connections of a real transport directly, as after TLS, so that this takes seconds.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import random
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from actors.messaging.registry import build_registry, message_classes
from actors.transport.connections.messages import LINK_MESSAGES, Hello, LinkAck, LinkPing
from actors.transport.connections.version import PROTOCOL
from actors.transport.security.identity import Identity, Owner
from actors.transport.tcp import TcpTransport
from actors.transport.wire.frame import build
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Peer
from tests.actors.steps.support.random_events import value
from tests.actors.transport.helpers import QUICK, RUN, Recorder, invite
from tests.actors.transport.virtual import passes, virtually
from tests.effort import by_effort

HANDSHAKES, FRAMES = by_effort(quick=(2500, 1250), usual=(2500, 1250), long=(5000, 2500))
"""Each time, two mutated frames."""
MAX_GROWTH = 256 << 10
"""Bytes that Python itself may keep more at the end: interned strings, and caches of limited size."""
REGISTRY = build_registry().merged(LINK_MESSAGES)


class Plain(asyncio.Transport):
    """A TLS connection after its handshake, without a socket."""

    def __init__(self, identity: Identity) -> None:
        certificate = x509.load_pem_x509_certificate(identity.cert_path.read_bytes())
        self._der = certificate.public_bytes(Encoding.DER)
        self.ended = False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self if name == "ssl_object" else default

    def selected_alpn_protocol(self) -> None:
        return None

    def getpeercert(self, binary_form: bool) -> bytes:
        return self._der

    def is_closing(self) -> bool:
        return self.ended

    def close(self) -> None:
        self.ended = True

    abort = close

    def write(self, data: Any) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...


def mutated(rng: random.Random, data: bytes) -> bytes:
    """Change, remove or insert bytes, or cut the end off; sometimes leave it as it is."""
    changed = bytearray(data)
    for _ in range(rng.choice((0, 1, 1, 2, 8))):
        place = rng.randrange(len(changed))
        match rng.randrange(5):
            case 0:
                changed[place] ^= 1 << rng.randrange(8)
            case 1:
                changed[place] = rng.randrange(256)
            case 2:
                del changed[place : place + rng.randrange(1, 9)]
            case 3:
                changed[place:place] = rng.randbytes(rng.randrange(1, 9))
            case _:
                del changed[place:]
        if not changed:
            return rng.randbytes(20)
    return bytes(changed)


def hello(lane: Lane, session: str = "s", received: int = 0) -> bytes:
    return wire(Hello(PROTOCOL, "1", RUN, lane, "eve", session, received, ""))


def wire(message: object, *tensors: Any) -> bytes:
    return b"".join(build(REGISTRY, message, tensors).buffers)


def messages(rng: random.Random) -> list[tuple[Lane, bytes]]:
    """Return messages of the run with their lanes."""
    kinds, tensor = [*message_classes(), LinkPing, LinkAck], np.ones(5, np.float32)
    made = [value(rng, rng.choice(kinds)) for _ in range(400)]
    known = [REGISTRY.kind_of(message) for message in made]
    return [(kind.lane, wire(one, *[tensor] * kind.tensors)) for one, kind in zip(made, known, strict=True)]


class Dialled:
    """A connection that a peer has opened."""

    def __init__(self, transport: TcpTransport, peer: Identity) -> None:
        self._connection = transport._new_connection()
        self._plain = Plain(peer)
        self._connection.connection_made(self._plain)

    def feed(self, data: bytes) -> None:
        """Let bytes arrive."""
        while data and not self._plain.ended:
            buffer = self._connection.get_buffer(-1)
            count = min(len(buffer), len(data))
            buffer[:count] = data[:count]
            self._connection.buffer_updated(count)
            data = data[count:]

    def close(self) -> None:
        """End the connection."""
        self._connection.connection_lost(None)


class Fuzzed:
    """A transport that gets mutated bytes from a peer with a certificate."""

    def __init__(self, folder: Path) -> None:
        owner, self.events, self.rng = Owner.create(folder / "owner"), Recorder(), random.Random(5)
        ann, eve = sorted((invite(owner, folder, name) for name in ("one", "two")), key=lambda one: one.peer_id)[::-1]
        self.eve = eve
        self.transport = TcpTransport(ann, RUN, build_registry(), self.events, QUICK)
        self._messages = messages(self.rng)

    def handshake(self) -> None:
        """A peer that is no member sends a mutated hello."""
        one = Dialled(self.transport, self.eve)
        received = self.rng.choice((0, 5))
        one.feed(mutated(self.rng, hello(self.rng.choice(list(Lane)), received=received)))
        one.close()

    def frames(self) -> None:
        """A member connects both lanes, and sends mutated messages."""
        lanes = {lane: Dialled(self.transport, self.eve) for lane in Lane}
        session = str(self.rng.random())
        for lane, one in lanes.items():
            one.feed(hello(lane, session))
        for lane, data in self.rng.choices(self._messages, k=2):
            lanes[lane].feed(mutated(self.rng, data))
        for one in lanes.values():
            one.close()

    async def growth(self, once: Callable[[], None], times: int) -> int:
        """Do something many times; return the bytes of Python objects that the last nine tenths have left."""
        for number in range(times):
            if number == times // 10:
                await self._settle()
                tracemalloc.start(1)
                begun = tracemalloc.get_traced_memory()[0]
            once()
            if number % 100 == 0:
                await passes(0.5)
        await self._settle()
        grown = tracemalloc.get_traced_memory()[0] - begun
        tracemalloc.stop()
        return grown

    async def _settle(self) -> None:
        """Let all timers end, and forget what the test itself has recorded."""
        await passes(10.0)
        for seen in (self.events.messages, self.events.refusals, self.events.ups, self.events.downs):
            seen.clear()
        gc.collect()


@pytest.fixture(autouse=True)
def _unlogged(monkeypatch: pytest.MonkeyPatch) -> None:
    """pytest keeps log lines in memory."""
    monkeypatch.setattr(logging.getLogger("tessera.transport"), "disabled", True)


@pytest.mark.slow
def test_mutated_handshakes_change_nothing_and_leave_memory_flat(tmp_path: Path) -> None:
    async def run() -> None:
        one = Fuzzed(tmp_path)
        one.transport.set_members({})
        assert await one.growth(one.handshake, HANDSHAKES) < MAX_GROWTH
        assert (one.events.messages, one.events.ups, one.events.downs) == ([], [], [])
        assert sum(one.transport.refused.values()) > HANDSHAKES // 2
        assert not list(one.transport._connections)
        await one.transport.close()

    virtually(run)


@pytest.mark.slow
def test_mutated_frames_are_refused_or_valid_and_leave_memory_flat(tmp_path: Path) -> None:
    async def run() -> None:
        one = Fuzzed(tmp_path)
        one.transport.set_members({one.eve.peer_id: Peer(one.eve.peer_id, "eve", "127.0.0.1:1")})
        one.events.on_message = lambda peer, message, tensors: REGISTRY.encode(message)  # type: ignore[method-assign]
        assert await one.growth(one.frames, FRAMES) < MAX_GROWTH
        refused = one.transport.refused
        assert "handler-failed" not in refused, "a message arrived that does not fit its schema"
        assert len(refused) > 5 and sum(refused.values()) > FRAMES // 2
        await one.transport.close()

    virtually(run)
