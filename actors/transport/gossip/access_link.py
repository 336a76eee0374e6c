"""Lets a participant learn about its own internet connection from its peers: reachability, address and speed.

A machine behind a router cannot tell these by itself. `GossipLinks` answers its peers' requests with `DialBacks` and
`SpeedTests`, and gives `OutsideHost` the address from which peers see its own connections come.

Reachability: a participant connects back to a peer that asks, as libp2p's AutoNAT does.

    request, over a gossip connection:    u16 port | nonce
    answer, over the new connection:      hash of the nonce | the host to which it was made

The peer chooses neither the host nor the bytes that are sent there, so it cannot use a participant to attack others.

Speed: a request is `u8 wants a full answer | filler`. Its answer has `FRAME_BYTES`, or one byte; none if it is refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import ipaddress
import math
from collections.abc import Callable, Collection

from actors.transport.connections.address import check_reachable, join_address
from actors.transport.connections.sockets import connect
from actors.transport.wire.errors import WireError

NONCE_BYTES = 16
DIAL_BACK_S = 3.0
"""Time limit, enough for one lost packet. A machine that cannot be reached waits this long before it joins."""
MAX_DIAL_BACKS = 16
"""The maximum number of dial-backs at the same time, and one for each peer. Further requests get no answer."""
MAX_OBSERVERS = 1024
FRAME_BYTES = 32 << 10

# All speed tests together may move `MAX_BYTES` in a period, in both directions. That is enough for two tests on fast
# links, and for many on slow ones.
MAX_BYTES = 32 << 20
PERIOD_S = 3600.0


def dial_back_request(port: int, nonce: bytes) -> bytes:
    """Return the request to connect to this port of the sender."""
    return port.to_bytes(2, "big") + nonce


def answer_prefix(nonce: bytes) -> bytes:
    """Return the first bytes of the answer to a request."""
    return hashlib.blake2b(nonce, digest_size=16).hexdigest().encode()


class DialBacks:
    """The attempts under way to connect back to peers that ask whether they can be reached."""

    def __init__(self) -> None:
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def start(self, peer_id: str, host: str, request: bytes) -> None:
        """Answer a request that has come from `host`. Raises WireError for a malformed one."""
        if len(request) != 2 + NONCE_BYTES:
            raise WireError("bad-gossip", f"a dial-back request of {len(request)} bytes")
        self._tasks = {peer: task for peer, task in self._tasks.items() if not task.done()}
        if peer_id not in self._tasks and len(self._tasks) < MAX_DIAL_BACKS:
            self._tasks[peer_id] = asyncio.create_task(_answer(host, int.from_bytes(request[:2], "big"), request[2:]))

    async def close(self) -> None:
        """End all attempts."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


async def _answer(host: str, port: int, nonce: bytes) -> None:
    with contextlib.suppress(OSError, ValueError):  # the peer concludes that it cannot be reached
        async with asyncio.timeout(DIAL_BACK_S):
            with await connect(join_address(host, port), None) as sock:
                await asyncio.get_running_loop().sock_sendall(sock, answer_prefix(nonce) + host.encode())


class OutsideHost:
    """Follows the public address that a participant advertises, when peers see that the provider has changed it.

    Only peers that have seen it at that host can report another one. So a host name stays, and so does an address from
    which connections never come, such as that of a load balancer. Two must agree, if two others have an address.

    Args:
        host: that it advertises at first.
        public: returns the other members with an address, to which it connects.
        moved: called with each new host.
    """

    def __init__(self, host: str, public: Callable[[], Collection[str]], moved: Callable[[str], None]) -> None:
        self._host = host
        self._public = public
        self._moved = moved
        self._seen: dict[str, str] = {}
        """Peer -> the last host that it has seen."""

    def observed(self, peer_id: str, host: str) -> None:
        """Record the host from which a peer sees this participant, and move to it if enough peers agree.

        For example, this participant advertises 203.0.113.5, and peers A and B have seen that host. When both later
        report 203.0.113.9, `moved` is called. A report of the new host from C, which never saw the old one, is ignored.

        Raises ValueError for a host that cannot be true.
        """
        same_version = (ipaddress.ip_address(host).version == 6) == (":" in self._host)
        if not same_version or (host != self._host and peer_id not in self._seen):
            return
        self._seen[peer_id] = host
        if len(self._seen) > MAX_OBSERVERS:
            del self._seen[next(iter(self._seen))]
        if host == self._host:
            return
        check_reachable([host, self._host])
        hosts = [self._seen.get(peer) for peer in {peer_id, *self._public()}]
        if hosts.count(host) >= min(2, len(hosts)):
            self._host = host
            self._seen = dict.fromkeys(self._seen, host)
            self._moved(host)


class SpeedTests:
    """Answers peers' speed tests, within one budget of bytes for all of them."""

    def __init__(self) -> None:
        self.allowed = True
        """False if the machine's owner limits its traffic."""
        self._left = 0
        self._since = -math.inf

    def answer(self, request: bytes, now: float) -> bytes:
        """Return the answer to a request; `now` in seconds."""
        if now >= self._since + PERIOD_S:
            self._left = MAX_BYTES
            self._since = now
        if not self.allowed or self._left < FRAME_BYTES or len(request) > FRAME_BYTES:
            return b""
        self._left -= FRAME_BYTES
        return bytes(FRAME_BYTES if request[:1] == b"\1" else 1)
