"""Connections between two participants that are both behind a router, through a third one that both have reached.

The relay tells each from where the other one has connected, so that the two can connect directly (`punching`).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial

from actors.nat.relay.forwarding import ANSWER_S, STREAM_SHARE, Forwarding, RelayBudget
from actors.nat.relay.punching import inside_address, punch, punch_one
from actors.nat.relay.request import TO_TUNNEL, CallFor, RelayRequest
from actors.transport.connections.messages import DialRequest, RelayAnswer, RelayCall
from actors.transport.connections.sockets import address_of, connect
from actors.transport.relays import Relays
from actors.transport.security.identity import is_signed
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Path, Peer

AGAIN_S = 60.0
"""A relay counts as failed for this long. With more, a lane stays with a farther relay; with less, it returns to one
that is dead or full."""
MAX_ADDRESSES = 2
"""The most addresses of the other side of a call, which are tried: outside its router, and inside."""
CONNECT_S = 4.0
"""Time limit for the connection to a relay, which is known to be up. With less, lost packets end a call; with more, a
dead relay is replaced later."""
UNKNOWN_S = 1.0
"""Round trip of a relay that has not answered a ping yet."""
MAX_ANSWERS = 64
"""Calls that are answered at the same time, each for `PUNCH_S`; others are ignored, and repeated."""


def tunnel_peer(address: str) -> Peer:
    """Return what stands for a `tessera relay`. It has no key."""
    return Peer("", f"the relay at {address}", address)


@dataclass
class RelayChoice:
    """Chooses the relay of one lane to one peer: the nearest. A new call means that the last one's relay has failed."""

    _last: str = ""
    _failed_at: dict[str, float] = field(default_factory=dict)

    def next(self, round_trips: Mapping[str, float], now: float) -> str:
        """Return one of these relays.

        Args:
            round_trips: relay -> seconds; not empty.
            now: in seconds of any one clock.
        """
        if self._last:
            self._failed_at[self._last] = now
        self._failed_at = {relay: at for relay, at in self._failed_at.items() if at > now - AGAIN_S}
        self._last = min(round_trips, key=lambda relay: (self._failed_at.get(relay, -math.inf), round_trips[relay]))
        return self._last


@dataclass(eq=False)
class RelayedCall:
    """A connection through a relay, which may be replaced by a direct one."""

    relay: Peer
    sock: socket.socket
    local: tuple[str, int]
    """The local address from which the connection was made."""
    answer: asyncio.Future[tuple[str, ...]]
    """Where the other side may be reached directly, once it has answered."""

    async def punch(self) -> socket.socket | None:
        """Return a direct connection to the other side, or None if the routers allow none."""
        try:
            async with asyncio.timeout(ANSWER_S):
                addresses = await self.answer
        except TimeoutError:
            return None
        return await punch_one(self.local, addresses)


class RelayedConnections(Relays):
    """Makes and accepts relayed connections, and relays those of others."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.forwarding = Forwarding(self.run_id, self.links.__contains__, is_signed, self.tell, self.refusals)
        self._choices: dict[tuple[str, Lane], RelayChoice] = {}
        self._calls: dict[str, asyncio.Future[tuple[str, ...]]] = {}
        """Token -> the answer to a call, as long as it may come."""
        self._answers: dict[str, asyncio.Task[None]] = {}

    @property
    def relayed_bytes(self) -> int:
        return self.forwarding.budget.relayed_bytes

    def limit(self, bytes_per_s: float, bytes_per_day: float) -> None:
        self.forwarding.budget = RelayBudget(bytes_per_s, bytes_per_day)

    async def forward(self, sock: socket.socket, source: str) -> None:
        await self.forwarding.take(sock, source)

    async def call(self, peer: Peer, lane: Lane, seconds: float) -> RelayedCall:
        """Connect to a peer through a relay; through another one each time. Raises OSError."""
        links = [link for link in self.links.values() if link.peer.address and link.peer != peer]
        round_trips = {link.peer.peer_id: link.info().rtt_s or UNKNOWN_S for link in links if link.up}
        round_trips |= {link.peer.peer_id: UNKNOWN_S + random.random() for link in links if link.on_standby}
        round_trips |= dict.fromkeys(sorted(self.tunnels), 0.0)  # they stay on, and cost no member's uplink
        if not round_trips:
            raise ConnectionError(f"no participant can relay to {peer.name}")
        loop = asyncio.get_running_loop()
        self._choices = {key: choice for key, choice in self._choices.items() if key[0] in self.links}
        choice = self._choices.setdefault((peer.peer_id, lane), RelayChoice())
        chosen = choice.next(round_trips, loop.time())
        relay = tunnel_peer(chosen) if chosen in self.tunnels else self.links[chosen].peer
        return await self.call_through(relay, peer, seconds)

    async def call_through(
        self, relay: Peer, peer: Peer, seconds: float, *, ipv6: bool = True, purpose: CallFor = CallFor.LANE
    ) -> RelayedCall:
        """Connect to a peer through this relay; without `ipv6`, offer the local network instead. Raises OSError."""
        loop = asyncio.get_running_loop()
        token = purpose.new_token()
        answer = self._calls[token] = loop.create_future()
        loop.call_later(ANSWER_S, self._calls.pop, token, None)
        try:
            sock = await self._send(relay, peer.peer_id, token, min(seconds, CONNECT_S), ipv6=ipv6)
        except ConnectionRefusedError:  # by the relay, which says nothing about the peer
            raise ConnectionAbortedError(f"{relay.name} cannot relay to {peer.name}") from None
        return RelayedCall(relay, sock, sock.getsockname()[:2], answer)

    async def connect_stream(self, relay: Peer, peer: Peer, path: Path, *, ipv6: bool) -> socket.socket:
        """Return a connection for a parallel stream, on the path that its link has found. Raises OSError."""
        if path is Path.RELAYED:
            return (await self.call_through(relay, peer, self.seconds, purpose=CallFor.RELAYED_STREAM)).sock
        call = await self.call_through(relay, peer, self.seconds, ipv6=ipv6, purpose=CallFor.PUNCHED_STREAM)
        with call.sock:
            if (sock := await call.punch()) is None:
                raise ConnectionAbortedError(f"the routers allow no further connection to {peer.name}")
            return sock

    def on_message(self, relay: Peer, message: RelayCall | RelayAnswer | DialRequest) -> None:
        """A member calls this participant, itself or through a relay, or has answered."""
        if isinstance(message, DialRequest):
            super().on_message(relay, message)
        elif isinstance(message, RelayCall):
            self.answer(relay, message)
        else:
            answer = self._calls.pop(message.token, None)
            if answer is not None and not answer.done():
                answer.set_result(message.addresses[:MAX_ADDRESSES])

    def answer(self, relay: Peer, call: RelayCall) -> None:
        """Connect to the participant that calls through a relay, and try to do so directly."""
        adopt = self.adopt
        purpose = CallFor.of(call.token)
        most = MAX_ANSWERS if purpose is CallFor.LANE else STREAM_SHARE * MAX_ANSWERS
        if adopt is None or len(self._answers) >= most or call.token in self._answers or not relay.address:
            return

        async def connect_back() -> None:
            with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as stack:  # the other one calls again
                sock = await self._send(relay, "", call.token, self.seconds)
                local = sock.getsockname()[:2]
                if purpose is CallFor.PUNCHED_STREAM:
                    stack.enter_context(sock)
                else:
                    adopt(sock, relay.address, Path.RELAYED)
                if purpose is not CallFor.RELAYED_STREAM:
                    await punch(local, call.addresses[:MAX_ADDRESSES], partial(adopt, path=Path.PUNCHED))

        task = asyncio.get_running_loop().create_task(connect_back())
        self._answers[call.token] = task
        task.add_done_callback(lambda _: self._answers.pop(call.token))

    async def close(self) -> None:
        """Answer no more calls."""
        self.adopt = None
        for task in self._answers.values():
            task.cancel()
        await asyncio.gather(*self._answers.values(), return_exceptions=True)

    async def _send(self, relay: Peer, to: str, token: str, seconds: float, *, ipv6: bool = True) -> socket.socket:
        """Connect to a relay and send a request."""
        async with asyncio.timeout(seconds):
            fallbacks = self.known.fallbacks(relay.address, relay.peer_id) if relay.peer_id else []
            sock = await connect(relay.address, None, shared=True, fallbacks=fallbacks)
            try:
                inside = (inside_address if ipv6 else address_of)(sock.getsockname()[:2])
                request = RelayRequest(self.run_id, self.identity.peer_id, to, token, inside)
                prefix = b"" if relay.peer_id else TO_TUNNEL
                await asyncio.get_running_loop().sock_sendall(sock, prefix + request.encode(self.identity.sign))
            except BaseException:
                sock.close()
                raise
            return sock
