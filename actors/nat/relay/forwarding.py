"""The relay itself: joins the connections of two participants that cannot reach each other."""

from __future__ import annotations

import asyncio
import contextlib
import math
import socket
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from actors.nat.relay.request import CallFor, RelayRequest, read_request
from actors.transport.connections.messages import RelayAnswer, RelayCall
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import address_of, open_window, set_options
from actors.transport.streams.limits import WINDOW_BYTES

DAY_S = 86_400.0
MAX_RELAYED = 256
"""Connections that are relayed at the same time, waiting ones included. Two participants have two, and each takes two
files of this process, of which many systems allow 1,024."""
MAX_PER_CALLER = 64
STREAM_SHARE = 0.75
"""Parallel streams get no place beyond this share of a limit. They only add speed, and must not keep a link out."""
ANSWER_S = 10.0
"""A call waits this long for its answer. With less, a slow line is given up; with more, places are taken for longer."""
REPEAT_S = 1.0
"""A call without an answer is repeated: other relays may have had to pass it on."""

# One read takes at most what the rate allows a connection in `_TURN_S`, within these two sizes. A control message of
# the same caller may have to wait for that long.
CHUNK_BYTES = 64 << 10
_MAX_CHUNK_BYTES = 1 << 20
_TURN_S = 0.02
_AHEAD_S = 0.01
"""A caller may be this far ahead of its rate. Otherwise each late timer would take from the rate."""

# After a read of this many bytes, and of fewer than `CHUNK_BYTES`, others are gathered for this time. With less, a
# relay wakes up for every packet, which costs several times the processor time; with more, it adds to the round trip.
BULK_BYTES = 1 << 10
GATHER_S = 0.002


@dataclass
class RelayBudget:
    """What a relay gives to others: a rate, of which all callers have equal shares, and a volume for each day.

    Times are seconds of any one clock.
    """

    bytes_per_s: float = 125e6
    bytes_per_day: float = 10e12
    relayed_bytes: int = 0
    """The bytes relayed since the beginning."""
    _connections: Counter[str] = field(default_factory=Counter)
    """Caller -> relayed connections."""
    _free_at: dict[str, float] = field(default_factory=dict)
    """When a caller has waited for all its bytes."""
    _day: float = -1.0
    _used: float = 0.0
    _all_free_at: float = -math.inf
    """When the whole rate has passed the bytes of all callers."""

    def open(self, caller: str) -> None:
        """A relayed connection begins."""
        self._connections[caller] += 1

    def close(self, caller: str) -> None:
        """A relayed connection ends."""
        self._connections[caller] -= 1
        if not self._connections[caller]:
            del self._connections[caller]
            self._free_at.pop(caller, None)

    def connections(self, caller: str) -> int:
        """Return how many connections of a caller are relayed."""
        return self._connections[caller]

    @property
    def total(self) -> int:
        """Relayed connections of all callers."""
        return self._connections.total()

    def has_room(self, caller: str, max_total: int, *, is_stream: bool) -> bool:
        """Whether one more connection of a caller may be relayed."""
        share = STREAM_SHARE if is_stream else 1.0
        return self.total < share * max_total and self.connections(caller) < share * MAX_PER_CALLER

    @property
    def chunk_bytes(self) -> int:
        """The most that a connection reads at once."""
        return int(min(_MAX_CHUNK_BYTES, max(CHUNK_BYTES, self.bytes_per_s * _TURN_S / max(1, self.total))))

    def is_spent(self, now: float) -> bool:
        """Whether nothing is relayed any more today."""
        used = self._used if self._day == now // DAY_S else 0.0
        return used >= self.bytes_per_day or not self.bytes_per_s

    def spend(self, caller: str, nbytes: int, now: float, *, borrows: bool = False) -> float:
        """Count relayed bytes; return the seconds until the caller may send more.

        borrows: the caller may also use what the others leave of their shares.
        """
        if self._day != now // DAY_S:
            self._day = now // DAY_S
            self._used = 0.0
        self._used += nbytes
        self.relayed_bytes += nbytes
        share = self.bytes_per_s / len(self._connections)
        self._free_at[caller] = max(now, self._free_at.get(caller, now)) + nbytes / share
        self._all_free_at = max(now, self._all_free_at) + nbytes / self.bytes_per_s
        if borrows:
            self._free_at[caller] = min(self._free_at[caller], self._all_free_at)
        return self._free_at[caller] - now


@dataclass(eq=False)
class _Call:
    request: RelayRequest
    answer: asyncio.Future[socket.socket]


@dataclass(eq=False, repr=False)
class Forwarding:
    """Accepts calls and answers of members, and copies bytes between them."""

    run_id: str
    """The id of the run. It is empty at a `tessera relay`, which knows its members only by their keys."""
    is_member: Callable[[str], bool]
    """Whether a peer belongs to the run."""
    verify: Callable[[str, bytes, bytes], bool]
    """Checks a peer's signature."""
    tell: Callable[[str, RelayCall | RelayAnswer], bool]
    """Sends a link message to a member; returns whether there is a way to it."""
    refusals: Refusals
    """Counts what is refused."""

    def __post_init__(self) -> None:
        self._calls: dict[str, _Call] = {}
        """Token -> a call that waits for its answer."""
        self.budget = RelayBudget()
        """What this participant gives to others."""

    async def take(self, sock: socket.socket, source: str) -> None:
        """Serve an accepted connection that begins with a request, until it ends."""
        kept = False
        try:
            set_options(sock, None)
            request = await read_request(sock, self.verify, ANSWER_S)
            if request is None or self.run_id not in ("", request.run_id) or not self.is_member(request.sender):
                self.refusals.count("relay", f"{source} is no member of this run", source)
            elif request.to:
                await self._call(request, sock)
            else:
                kept = self._answer(request, sock)
        except OSError:
            pass  # one of the two has disconnected
        finally:
            if not kept:
                sock.close()

    async def _call(self, request: RelayRequest, sock: socket.socket) -> None:
        caller = request.sender
        budget = self.budget
        is_stream = CallFor.of(request.token) is not CallFor.LANE
        if not budget.has_room(caller, MAX_RELAYED, is_stream=is_stream):
            if not is_stream:
                detail = f"{caller[:8]} asks for more relayed connections than there may be"
                self.refusals.count("relay", detail, caller)
            return
        if budget.is_spent(asyncio.get_running_loop().time()):
            return  # the caller asks another relay
        call = _Call(request, asyncio.get_running_loop().create_future())
        message = RelayCall(request.token, _addresses(request, sock))
        if request.token in self._calls or not self.tell(request.to, message):
            return
        self._calls[request.token] = call
        budget.open(caller)
        try:
            async with asyncio.timeout(ANSWER_S):
                while not (await asyncio.wait([call.answer], timeout=REPEAT_S))[0]:
                    self.tell(request.to, message)
            await splice(sock, call.answer.result(), budget, caller)
        except TimeoutError:
            return
        finally:
            if not call.answer.cancel():
                call.answer.result().close()
            budget.close(caller)
            del self._calls[request.token]

    def _answer(self, request: RelayRequest, sock: socket.socket) -> bool:
        """Give the connection to the call that it answers; returns whether there is one."""
        call = self._calls.get(request.token)
        if call is None or call.request.to != request.sender or call.answer.done():
            return False
        call.answer.set_result(sock)
        self.tell(call.request.sender, RelayAnswer(request.token, _addresses(request, sock)))
        return True


def _addresses(request: RelayRequest, sock: socket.socket) -> tuple[str, ...]:
    """Return where the sender of a request may be reached: as seen from here, and in its own network."""
    return tuple(dict.fromkeys(one for one in (address_of(sock.getpeername()), request.inside) if one))


async def splice(one: socket.socket, other: socket.socket, budget: RelayBudget, caller: str) -> None:
    """Copy bytes in both directions until one side closes its connection, or the caller has used up the volume."""
    copies = {asyncio.ensure_future(_copy(*ends, budget, caller)) for ends in ((one, other), (other, one))}
    try:
        await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for copy in copies:
            copy.cancel()
        await asyncio.gather(*copies, return_exceptions=True)


async def _copy(source: socket.socket, target: socket.socket, budget: RelayBudget, caller: str) -> None:
    loop = asyncio.get_running_loop()
    has_window = False
    with contextlib.suppress(OSError):
        while data := await loop.sock_recv(source, budget.chunk_bytes):  # without a buffer while nothing arrives
            await loop.sock_sendall(target, data)
            nbytes = len(data)
            del data
            # The first window holds too little for a gathering. It also stays that small if each read empties it.
            if not has_window and 2 * nbytes >= CHUNK_BYTES:
                open_window(source, WINDOW_BYTES)
                has_window = True
            pause = budget.spend(caller, nbytes, loop.time(), borrows=True)
            if budget.is_spent(loop.time()):
                return
            if pause > _AHEAD_S:
                await asyncio.sleep(pause - _AHEAD_S / 2)
            elif BULK_BYTES <= nbytes < CHUNK_BYTES:
                await asyncio.sleep(GATHER_S)
            else:
                await asyncio.sleep(0)  # a connection that is always ready would keep the loop for itself
