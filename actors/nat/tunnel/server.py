"""The relay's end of a tunnel. It has no key and no files, so a restart loses only connections and held mail."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass

from rich import filesize

from actors.nat.relay.forwarding import Forwarding, RelayBudget, splice
from actors.nat.relay.request import read_exactly
from actors.nat.tunnel import protocol, speed
from actors.nat.tunnel.held_mail import HeldMail
from actors.nat.tunnel.protocol import read_line, write_line
from actors.nat.tunnel.relay_pass import proven_member
from actors.transport.connections.acceptor import (
    FIRST_BYTES,
    HANDSHAKES_PER_S,
    STREAM_BYTE,
    FairPlaces,
    FairRate,
    MemberSources,
    source_of,
)
from actors.transport.connections.messages import RelayAnswer, RelayCall
from actors.transport.connections.refusals import Refusals
from actors.transport.connections.sockets import address_of, set_options
from actors.transport.security.identity import is_signed

MAX_JOINED = 400
"""Each takes two files of this process, of which many systems allow 1,024. A guest has three connections."""
MAX_ATTACHED = 128


@dataclass(frozen=True)
class _Attached:
    writer: asyncio.StreamWriter
    token: bytes
    """The token with which it has attached."""


class TunnelServer:
    """Lends a port to one club.

    Args:
        host_id: the public key of its first host's participant, in hex. Only it and those with its pass can attach.
        budget: limits the rate, of which all source addresses get equal parts if they need them.
        say: tells the relay's person when members come and go.
    """

    def __init__(self, host_id: str, budget: RelayBudget, say: Callable[[str], None]) -> None:
        self._host_id = host_id
        self._budget = budget
        self._say = say
        self.refusals = Refusals(lambda *_: None)
        self._hosts_sources = MemberSources()
        self._rate = FairRate(HANDSHAKES_PER_S, self._hosts_sources)
        self._waiting = FairPlaces[socket.socket](protocol.MAX_WAITING, self._hosts_sources)
        self._tasks: dict[socket.socket, asyncio.Task[None]] = {}
        self._attached: dict[str, _Attached] = {}
        """Peer id -> the attached peer, in the order in which they have come."""
        self._turn = 0
        self._mail = HeldMail()
        self._forwarding = Forwarding("", self._attached.__contains__, is_signed, self._tell, self.refusals)
        self._forwarding.budget = budget
        self._calls: dict[bytes, asyncio.Future[socket.socket]] = {}
        """By token, the guests that wait for the host's connection."""

    async def serve(self, listener: socket.socket) -> None:
        """Accept connections until this is cancelled."""
        listener.setblocking(False)
        try:
            while True:
                await _readable(listener)
                try:
                    sock, name = listener.accept()
                except OSError as error:
                    self.refusals.count("accept", f"cannot accept a connection: {error}")
                    await asyncio.sleep(0.1)
                else:
                    self._admit(sock, source_of(name[0]))
        finally:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _admit(self, sock: socket.socket, source: str) -> None:
        def forget(_: object) -> None:
            del self._tasks[sock]
            self._waiting.remove(sock)
            sock.close()

        self._tasks[sock] = asyncio.create_task(self._take(sock, source))
        self._tasks[sock].add_done_callback(forget)
        is_allowed = self._rate.take(source, asyncio.get_running_loop().time())
        if (loser := self._waiting.add(sock, source) if is_allowed else sock) is not None:
            self.refusals.count("too-many-handshakes", "too many connections are begun at once", source)
            self._tasks[loser].cancel()

    async def _take(self, sock: socket.socket, source: str) -> None:
        """Serve one connection. The socket is closed afterwards, so whatever keeps it gets a duplicate."""
        try:
            sock.setblocking(False)
            set_options(sock, None)
            async with asyncio.timeout(protocol.SILENCE_S):
                token = await _token(sock)
            if token is None:
                await self._join(sock, source)
            elif token in (protocol.ATTACH, protocol.AS_HOST, protocol.AS_MEMBER):
                await self._attach(sock, source, token)
            elif token == protocol.MEASURE:
                await self._measure(sock, source)
            elif token == protocol.MAIL:
                await self._hold_mail(sock)
            elif token == protocol.CALL:
                await self._introduce(sock, source)
            elif (call := self._calls.get(token)) is not None and not call.done():
                call.set_result(sock.dup())
        except UnicodeDecodeError:
            self.refusals.count("connection", f"{source}: it does not speak the relay's protocol", source)
        except (OSError, EOFError, ValueError) as error:
            self.refusals.count("connection", f"{source}: {str(error) or type(error).__name__}", source)

    async def _attach(self, sock: socket.socket, source: str, token: bytes) -> None:
        reader, writer = await asyncio.open_connection(sock=sock.dup(), limit=protocol.MAX_LINE)
        own = _Attached(writer, token)
        who = "A member" if token == protocol.AS_MEMBER else "The host"
        peer_id = ""
        try:
            write_line(writer, challenge := secrets.token_hex(16))
            if not (peer_id := self._proven(token, challenge, await read_line(reader))):
                write_line(writer, protocol.REFUSED)
                raise ValueError("it is not the host whose key this relay was given, nor in her club")
            if (earlier := self._attached.pop(peer_id, None)) is not None:  # its machine may have lost its power
                earlier.writer.transport.abort()
            if len(self._attached) >= MAX_ATTACHED and token == protocol.AS_MEMBER:
                raise ValueError(f"{MAX_ATTACHED} members are here already")
            self._waiting.remove(sock)
            self._hosts_sources.add(source)
            self._attached[peer_id] = own
            write_line(writer, protocol.ATTACHED)
            self._say(f"{who} has connected from {source}.")
            with contextlib.suppress(OSError):
                while not await read_line(reader):
                    write_line(writer, "")
        finally:
            writer.transport.abort()
            if self._attached.get(peer_id) is own:
                del self._attached[peer_id]
                self._say(f"{who} is away. {filesize.decimal(self._budget.relayed_bytes)} were relayed so far.")

    async def _measure(self, sock: socket.socket, source: str) -> None:
        """Let a member measure its link to the relay.

        The bytes are relayed like all others, to an end in this process, so the member sees what a link would get.
        """
        reader, writer = await asyncio.open_connection(sock=sock.dup())
        with contextlib.closing(writer):
            write_line(writer, challenge := secrets.token_hex(16))
            if not proven_member(self._host_id, challenge, await read_line(reader)):
                raise ValueError("it asks for a measurement, but is not in the club")
            if not self._budget.has_room(source, MAX_JOINED, is_stream=True):
                return
            write_line(writer, protocol.ATTACHED)
        relayed, answering = socket.socketpair()
        with contextlib.ExitStack() as stack:
            stack.enter_context(relayed).setblocking(False)
            self._budget.open(source)
            stack.callback(self._budget.close, source)
            reader, writer = await asyncio.open_connection(sock=answering, limit=speed.BLOCK_BYTES)
            stack.callback(writer.transport.abort)
            copying = asyncio.create_task(splice(sock, relayed, self._budget, source))
            copying.add_done_callback(lambda _: writer.transport.abort())
            try:
                with contextlib.suppress(OSError):
                    await speed.answer(reader, writer)
            finally:
                copying.cancel()
                await asyncio.wait([copying])

    async def _hold_mail(self, sock: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=sock.dup())
        try:
            write_line(writer, challenge := secrets.token_hex(16))
            if not (sender := proven_member(self._host_id, challenge, await read_line(reader))):
                raise ValueError("it brings mail, but is not in the club")
            await self._mail.answer(sender, reader, writer)
        finally:
            writer.transport.abort()

    def _proven(self, token: bytes, challenge: str, answer: str) -> str:
        """Return the peer id of a machine that may attach, or else an empty text. Raises ValueError."""
        if token != protocol.ATTACH:
            return proven_member(self._host_id, challenge, answer)
        return self._host_id if is_signed(self._host_id, protocol.signed_text(challenge), bytes.fromhex(answer)) else ""

    async def _introduce(self, sock: socket.socket, source: str) -> None:
        if source not in self._hosts_sources:  # a stranger must not get past the limit of waiting connections
            raise ValueError("it calls a member, but no member has attached from there")
        self._waiting.remove(sock)
        await self._forwarding.take(sock.dup(), source)

    def _tell(self, peer_id: str, message: RelayCall | RelayAnswer) -> bool:
        member = self._attached.get(peer_id)
        if member is None or member.token == protocol.ATTACH:
            return False
        write_line(member.writer, protocol.line_of(message))
        return True

    def _answering(self) -> _Attached | None:
        """Return who takes a connection that names nobody. All get the same member, so that they form one mesh."""
        hosts = [one for one in self._attached.values() if one.token != protocol.AS_MEMBER]
        self._turn += 1
        if hosts:  # there are two until a former host hears of its successor
            return hosts[self._turn % len(hosts)]
        return next(iter(self._attached.values()), None)

    async def _join(self, guest: socket.socket, source: str) -> None:
        if (member := self._answering()) is None:
            return  # guests try again until somebody is back
        is_stream = guest.recv(1, socket.MSG_PEEK) == STREAM_BYTE
        if not self._budget.has_room(source, MAX_JOINED, is_stream=is_stream):
            if is_stream:
                return  # its link goes on with fewer
            raise ValueError("it asks for more connections than there may be")
        token = secrets.token_bytes(protocol.TOKEN_BYTES)
        write_line(member.writer, f"{token.hex()} {address_of(guest.getpeername())}")
        call = self._calls[token] = asyncio.get_running_loop().create_future()
        self._budget.open(source)
        try:
            if not (await asyncio.wait([call], timeout=protocol.SILENCE_S))[0]:
                raise TimeoutError("the member has not answered")
            self._waiting.remove(guest)
            await splice(guest, call.result(), self._budget, source)
        finally:
            del self._calls[token]
            self._budget.close(source)
            if not call.cancel():
                call.result().close()


async def _token(sock: socket.socket) -> bytes | None:
    """Return the token with which a host's connection begins, or None for a guest's, whose bytes stay unread."""
    await _readable(sock)
    if sock.recv(1, socket.MSG_PEEK) in (*FIRST_BYTES, STREAM_BYTE):
        return None
    if await read_exactly(sock, len(protocol.GREETING)) != protocol.GREETING:
        raise ValueError("it is no member of a run, or a host with a later version of Tessera")
    return await read_exactly(sock, protocol.TOKEN_BYTES)


async def _readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    is_ready = asyncio.Event()
    loop.add_reader(sock, is_ready.set)
    try:
        await is_ready.wait()
    finally:
        loop.remove_reader(sock)
