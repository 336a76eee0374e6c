"""One participant of a small internet, with links only: it sends numbered messages and counts what arrives.

    ip netns exec NAME python -m benchmarks.testbed.netlab.link_process FOLDER HOST:PORT [hidden]

FOLDER holds its identity and certificate; nobody can connect to a hidden one. Commands and answers are lines of JSON,
as those of `benchmarks.testbed.mesh_process`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sys
import time
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np

from actors.transport.connections.address import split_address
from actors.transport.connections.profile import PROFILES
from actors.transport.security.identity import Identity
from actors.transport.tcp import TcpTransport
from actors.transport.wire.deadline import Deadline
from actors.transport.wire.schema import Lane, MessageRegistry
from actors.transport.wire.values import Array, Peer, TensorSpec
from benchmarks.testbed.mesh_process import send

RUN = "small-internet"
REGISTRY = MessageRegistry()
LIMIT_S = 120.0
WATCH_S = 0.005
"""Time between two looks at the states of links."""


@REGISTRY.message(kind="lab.note")
@dataclass(frozen=True)
class NumberedNote:
    """A message of the control lane. A negative number answers the last message of a flow."""

    number: int
    last: bool = False


@REGISTRY.message(kind="lab.block", lane=Lane.BULK, tensors=1)
@dataclass(frozen=True)
class NumberedBlock:
    """A message of the bulk lane."""

    number: int
    last: bool = False


@dataclass
class Flow:
    """Numbered messages of one kind from one peer."""

    expected: int = 0
    lost: int = 0
    repeated: int = 0

    def add(self, number: int) -> None:
        """Count a message."""
        self.lost += max(0, number - self.expected)
        self.repeated += number < self.expected
        self.expected = max(self.expected, number + 1)


@dataclass
class LinkProcess:
    """A transport that is controlled by commands."""

    identity: Identity
    transport: TcpTransport = field(init=False)
    flows: dict[tuple[str, str], Flow] = field(default_factory=dict)
    answered: asyncio.Event = field(default_factory=asyncio.Event)
    ending: set[str] = field(default_factory=set)
    """Peers to which a flow is about to end."""
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    async def run(self, address: str, *, hidden: bool) -> None:
        """Execute commands until standard input closes."""
        self.transport = TcpTransport(self.identity, RUN, REGISTRY, self, PROFILES["wan"])
        self.transport.relayed.hidden = hidden
        await self.transport.listen(*split_address(address))
        reader = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        self._start(self._watch())
        send("listening")
        while line := await reader.readline():
            command = json.loads(line)
            match command["do"]:
                case "members":
                    self.transport.set_members({peer["peer_id"]: Peer(**peer) for peer in command["peers"]})
                case "flow":
                    self._start(self._flow(command["to"], command["bytes"], command["pause_s"]))
                case "end":
                    self.ending.add(command["to"])
                case "transfer":
                    self._start(self._transfer(command["to"], command["mbytes"]))
                case "status":
                    self._send_status()
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.transport.close()

    def _start(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    async def _watch(self) -> None:
        """Report each change of a link."""
        known: dict[str, tuple[bool, str]] = {}
        while True:
            for link in self.transport.links():
                now = (link.up, str(link.state))
                if known.get(link.name) != now:
                    known[link.name] = now
                    send("link", name=link.name, up=link.up, state=link.state)
            await asyncio.sleep(WATCH_S)

    async def _flow(self, to: str, size: int, pause_s: float) -> None:
        """Send numbered messages over both lanes, until the command `end`."""
        self.ending.discard(to)
        block = np.zeros(size, np.uint8)
        for number in count():
            last = to in self.ending
            await self.transport.send(to, NumberedNote(number, last), deadline=Deadline.after(LIMIT_S))
            await self.transport.send(to, NumberedBlock(number, last), [block], deadline=Deadline.after(LIMIT_S))
            if last:
                return
            await asyncio.sleep(pause_s)

    async def _transfer(self, to: str, mbytes: int) -> None:
        """Send tensors of 10**6 bytes, and report the seconds until all have arrived."""
        block = np.random.default_rng(0).integers(0, 256, 10**6, np.uint8)
        self.answered.clear()
        began = time.monotonic()
        for number in range(mbytes):
            message = NumberedBlock(number, last=number == mbytes - 1)
            await self.transport.send(to, message, [block], deadline=Deadline.after(LIMIT_S))
        async with asyncio.timeout(LIMIT_S):
            await self.answered.wait()
        send("transferred", seconds=time.monotonic() - began)

    def _send_status(self) -> None:
        links = [
            {"name": link.name, "state": link.state, "sent": link.sent_bytes, "received": link.received_bytes}
            for link in self.transport.links()
        ]
        send("status", links=links, cpu_s=time.process_time())

    # TransportEvents

    def on_message(self, peer_id: str, message: object, tensors: tuple[Array, ...]) -> None:
        """Count a message. After the last one of a flow, report it and answer."""
        assert isinstance(message, NumberedNote | NumberedBlock)
        if message.number < 0:
            self.answered.set()
            return
        kind = type(message).__name__
        flow = self.flows.setdefault((peer_id, kind), Flow())
        flow.add(message.number)
        if message.last:
            del self.flows[peer_id, kind]
            send("flow", peer=peer_id, kind=kind, **vars(flow))
            self._start(self._answer(peer_id))

    async def _answer(self, peer_id: str) -> None:
        await self.transport.send(peer_id, NumberedNote(-1), deadline=Deadline.after(LIMIT_S))

    def on_peer_up(self, peer_id: str) -> None:
        """Do nothing: `_watch` reports it."""

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        """Report that a peer is lost, and its messages with it."""
        send("lost", peer=peer_id, reason=reason)

    def admit(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Accept everything."""
        return None

    def on_slowed(self, peer_id: str) -> None:
        """Report it."""
        send("slowed", peer=peer_id)

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        """Report it."""
        send("refused", reason=reason, detail=detail)


async def main() -> None:
    """Run until standard input closes."""
    logging.basicConfig(level=logging.ERROR)
    folder, address, *hidden = sys.argv[1:]
    await LinkProcess(Identity.load_or_create(Path(folder))).run(address, hidden=bool(hidden))


if __name__ == "__main__":
    asyncio.run(main())
