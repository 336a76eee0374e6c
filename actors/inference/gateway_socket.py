"""The socket over which gateways ask a participant for tokens.

`orchestrator.inference.serving.client` is the other end.

A Ray call for each token would cost milliseconds of processor time. The socket is as private as Ray's own: it listens
on loopback unless the gateway is on another node of the cluster, and a connection begins with a secret from a Ray call.
Then both sides send lists in msgpack, each with a `Word` and the gateway's key first.
"""

from __future__ import annotations

import asyncio
import dataclasses
import hmac
import logging
import secrets
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from typing import Any, cast

import msgpack
import ray

from actors.inference.serving.events import Answered, Refused, Reply, Requested, StateRequested
from actors.inference.serving.requests import Request
from actors.inference.serving_driver import ServingDriver

log = logging.getLogger("tessera.participant")
SECRET_BYTES = 32
GREETING_S = 10.0
"""A connection that has not shown the secret by then is closed."""
MAX_MESSAGE = 64 << 20


class Word(IntEnum):
    """What a message is, and what follows its key."""

    GENERATE = 0
    """The fields of a `Request`; the ids that were answered already; their version."""
    CANCEL = 1
    STATE = 2
    """Nothing in the question; the fields of a `ServingState` in the answer."""
    UPDATE = 3
    """Ids; the finish; if they are new, the version and (peer id, name) of each hop; scores; cached tokens."""
    REFUSED = 4
    """Reason; text."""
    PING = 5
    """Nothing. It is sent back."""


@dataclass(frozen=True)
class GatewayAccess:
    """How a gateway reaches one participant."""

    host: str
    port: int
    secret: bytes = dataclasses.field(repr=False)
    stage: int
    """The stage that the participant serves now; -1 for none."""


def unpacker() -> Any:
    """Return what cuts the bytes of a connection into messages."""
    return msgpack.Unpacker(use_list=False, max_buffer_size=MAX_MESSAGE)


class GatewaySocket:
    """Listens from the first gateway on."""

    def __init__(self, driver: ServingDriver) -> None:
        self._driver = driver
        self._secret = secrets.token_bytes(SECRET_BYTES)
        self._servers: dict[str, asyncio.Server] = {}
        self._opening = asyncio.Lock()

    async def access_from(self, node: str) -> GatewayAccess:
        """Listen for a gateway on this Ray node: on loopback if that is the participant's own. Raises OSError."""
        is_here = node == ray.get_runtime_context().get_node_id()
        return await self.access("127.0.0.1" if is_here else ray.util.get_node_ip_address())

    async def access(self, host: str) -> GatewayAccess:
        """Listen at an address of this machine. Raises OSError."""
        async with self._opening:
            if host not in self._servers:
                connection = partial(GatewayConnection, self._driver, self._secret)
                self._servers[host] = await asyncio.get_running_loop().create_server(connection, host, 0)
        port = self._servers[host].sockets[0].getsockname()[1]
        return GatewayAccess(host, port, self._secret, self._driver.protocol.context.situation.stage)

    def close(self) -> None:
        """Accept no more gateways."""
        for server in self._servers.values():
            server.close()


class GatewayConnection(asyncio.Protocol):
    """One gateway. Its answers end with its connection."""

    def __init__(self, driver: ServingDriver, secret: bytes) -> None:
        self._driver = driver
        self._secret = secret
        self._greeting: bytes | None = b""
        """What has come of the secret; None once it is complete."""
        self._unpacker = unpacker()
        self._outgoing = list[bytes]()
        self._keys: dict[int, int] = {}
        """The gateway's key of each answer under way -> the driver's."""
        self._routes: dict[int, object] = {}
        """The route that was last sent for it."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._deadline = asyncio.get_running_loop().call_later(GREETING_S, self._transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._deadline.cancel()
        for key in list(self._keys.values()):
            self._driver.cancel(key)

    def data_received(self, data: bytes) -> None:
        if self._greeting is not None:
            self._greeting += data
            if len(self._greeting) < SECRET_BYTES:
                return
            if not hmac.compare_digest(self._greeting[:SECRET_BYTES], self._secret):
                self._transport.abort()
                return
            data = self._greeting[SECRET_BYTES:]
            self._greeting = None
            self._deadline.cancel()
        try:
            self._unpacker.feed(data)
            messages = list(self._unpacker)
        except (ValueError, msgpack.UnpackException) as error:
            log.warning("A gateway has sent what is no message: %s", error)
            self._transport.abort()
            return
        for word, key, *values in messages:
            self._take(Word(word), key, values)

    def _take(self, word: Word, key: int, values: list[Any]) -> None:
        if word is Word.GENERATE:
            request = Request(*values[0])
            self._routes[key] = None
            own = self._driver.ask(lambda own: Requested(own, request, *values[1:]), partial(self._reply, key))
            if key in self._routes:  # unless it was refused at once
                self._keys[key] = own
        elif word is Word.CANCEL:
            if (cancelled := self._forget(key)) is not None:
                self._driver.cancel(cancelled)
        elif word is Word.STATE:
            self._driver.ask(StateRequested, partial(self._reply, key))
        else:
            self._send(Word.PING, key)

    def _forget(self, key: int) -> int | None:
        self._routes.pop(key, None)
        return self._keys.pop(key, None)

    def _reply(self, key: int, reply: Reply) -> None:
        if isinstance(reply, Answered):
            update = reply.update
            news = None
            if self._routes.get(key) is not update.route:
                self._routes[key] = update.route
                news = reply.version, [(hop.peer_id, hop.name) for hop in update.route]
            scores = [(one.logprob, one.is_likeliest, one.alternatives) for one in update.scores]
            self._send(Word.UPDATE, key, update.ids, update.finish, news, scores, update.cached_tokens)
            if update.finish is not None:
                self._forget(key)
        elif isinstance(reply, Refused):
            self._forget(key)
            self._send(Word.REFUSED, key, reply.reason, reply.text)
        else:
            self._send(Word.STATE, key, *dataclasses.astuple(reply.state))

    def _send(self, *message: object) -> None:
        """The tokens of a batch go in one write, after the next stage has got them. `max_tokens` bounds what waits."""
        if not self._outgoing:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outgoing.append(msgpack.packb(message))

    def _flush(self) -> None:
        outgoing = self._outgoing
        self._outgoing = []
        if not self._transport.is_closing():
            self._transport.write(b"".join(outgoing))
