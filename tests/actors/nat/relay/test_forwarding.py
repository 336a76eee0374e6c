"""What a relay does for its callers, and how much of it."""

from __future__ import annotations

import asyncio
import math
import socket
import sys
from collections.abc import Awaitable, Callable

import pytest

from actors.nat.relay import forwarding
from actors.nat.relay.forwarding import Forwarding, RelayBudget, splice
from actors.nat.relay.request import RelayRequest
from actors.transport.connections.messages import RelayAnswer, RelayCall
from actors.transport.connections.refusals import Refusals
from tests.actors.nat.relay.sockets import connected, read
from tests.actors.transport.virtual import virtually

ANN, BOB, EVE = (name * 64 for name in "abe")


class Relay:
    """A relay whose members are `ANN`, `BOB` and `EVE`."""

    def __init__(self) -> None:
        self.told: list[tuple[str, RelayCall | RelayAnswer]] = []
        self.refusals = Refusals(lambda *refused: None)
        self.forwarding = Forwarding("run", {ANN, BOB, EVE}.__contains__, self._verify, self._tell, self.refusals)
        self._tells = asyncio.Event()
        self._served: list[asyncio.Future[None]] = []
        self._opened: list[socket.socket] = []

    def _verify(self, sender: str, body: bytes, signature: bytes) -> bool:
        return signature == b"g" * 64

    def _tell(self, peer: str, message: RelayCall | RelayAnswer) -> bool:
        self.told.append((peer, message))
        self._tells.set()
        return peer in (ANN, BOB, EVE)

    async def ask(self, sender: str, to: str, token: int) -> socket.socket:
        """Send a request; return the connection once the relay has read it."""
        request = RelayRequest("run", sender, to, f"{token:032x}", f"10.0.0.1:{token + 1}")
        there, here = connected()
        self._opened += there, here
        self._tells.clear()
        self._served.append(asyncio.ensure_future(self.forwarding.take(here, "somebody")))
        await asyncio.get_running_loop().sock_sendall(there, request.encode(lambda body: b"g" * 64))
        tells = asyncio.ensure_future(self._tells.wait())
        await asyncio.wait({tells, self._served[-1]}, return_when=asyncio.FIRST_COMPLETED)
        tells.cancel()
        return there

    async def end(self) -> None:
        """End all connections. No request may raise an error."""
        for serving in self._served:
            serving.cancel()
        ends = await asyncio.gather(*self._served, return_exceptions=True)
        assert all(end is None or isinstance(end, asyncio.CancelledError) for end in ends), ends
        for sock in self._opened:
            sock.close()


def relaying(scene: Callable[[Relay], Awaitable[None]]) -> None:
    async def run() -> None:
        relay = Relay()
        async with asyncio.timeout(60):
            await scene(relay)
        await relay.end()

    asyncio.run(run())


def test_bytes_pass_in_both_directions_until_one_side_closes_its_connection() -> None:
    async def scene(relay: Relay) -> None:
        loop = asyncio.get_running_loop()
        caller = await relay.ask(ANN, BOB, 1)
        callee = await relay.ask(BOB, "", 1)
        await loop.sock_sendall(caller, b"hello")
        assert await read(callee) == b"hello"
        await loop.sock_sendall(callee, b"yes?")
        assert await read(caller) == b"yes?"
        (to_bob, call), (to_ann, answer) = relay.told
        assert (to_bob, to_ann) == (BOB, ANN)
        for message, end in ((call, caller), (answer, callee)):
            seen = "{}:{}".format(*end.getsockname())
            assert message.addresses == (seen, "10.0.0.1:2"), "where the other one may be reached directly"
        callee.close()
        assert await read(caller) == b""

    relaying(scene)


def test_only_the_participant_that_was_called_answers_and_only_once() -> None:
    async def scene(relay: Relay) -> None:
        caller = await relay.ask(ANN, BOB, 1)
        assert await read(await relay.ask(EVE, "", 1)) == b""
        assert await read(await relay.ask(BOB, "", 2)) == b"", "of another call"
        callee = await relay.ask(BOB, "", 1)
        assert await read(await relay.ask(BOB, "", 1)) == b""
        await asyncio.get_running_loop().sock_sendall(callee, b"here")
        assert await read(caller) == b"here"

    relaying(scene)


def test_nobody_gets_all_places(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarding, "MAX_PER_CALLER", 2)
    monkeypatch.setattr(forwarding, "MAX_RELAYED", 3)

    async def scene(relay: Relay) -> None:
        first, _ = [await relay.ask(ANN, BOB, token) for token in (1, 2)]
        assert await read(await relay.ask(ANN, BOB, 3)) == b"", "one caller has two at most"
        await relay.ask(EVE, BOB, 4)
        assert await read(await relay.ask(BOB, EVE, 5)) == b"", "all have three at most"
        assert relay.refusals.counts["relay"] == 2
        callee = await relay.ask(BOB, "", 1)
        callee.close()
        assert await read(first) == b""
        told = len(relay.told)
        await relay.ask(ANN, BOB, 6)
        assert len(relay.told) == told + 1, "there is room again"

    relaying(scene)


def test_a_call_to_somebody_without_a_link_and_a_token_in_use_end_at_once() -> None:
    async def scene(relay: Relay) -> None:
        assert await read(await relay.ask(ANN, "9" * 64, 1)) == b""
        await relay.ask(ANN, BOB, 2)
        assert await read(await relay.ask(EVE, BOB, 2)) == b"", "it would take the answer of the first one"

    relaying(scene)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems give a pair of sockets less than a chunk")
@pytest.mark.parametrize(("bytes_per_s", "least_s", "most_s"), [(math.inf, 0.0, 0.1), (4e7, 0.39, 0.44)])
def test_a_relay_pauses_for_its_limit_and_for_nothing_else(bytes_per_s: float, least_s: float, most_s: float) -> None:
    """Time is virtual, so only pauses take any. One of 2 ms after each 64 KiB would add up to half a second."""
    nbytes = 16 << 20

    async def run() -> None:
        loop = asyncio.get_running_loop()
        budget = RelayBudget(bytes_per_s)
        for caller in (ANN, EVE):  # the second one is idle
            budget.open(caller)
        sender, one, other, receiver = ends = (*socket.socketpair(), *socket.socketpair())  # TCP has real timers
        for end in ends:
            end.setblocking(False)
        with sender, one, other, receiver:
            began = loop.time()
            copying = asyncio.create_task(splice(one, other, budget, ANN))
            sending = asyncio.create_task(loop.sock_sendall(sender, bytes(nbytes)))
            left = nbytes
            while left:
                left -= len(await read(receiver))
            assert least_s <= loop.time() - began <= most_s
            copying.cancel()
            await asyncio.wait([sending, copying])

    virtually(run)
