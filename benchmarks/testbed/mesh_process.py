"""One member of a gossip mesh as a process, without Ray and shards, for tests and benchmarks.

    python -m benchmarks.testbed.mesh_process FOLDER RUN_ID PROFILE [STAGE]

FOLDER holds its identity and certificate. The process reads commands from standard input and writes answers and events
to standard output, one JSON object per line. Each has `t`, the monotonic clock in seconds. The process ends when its
standard input closes.
"""

from __future__ import annotations

import asyncio
import json
import logging
import signal
import sys
import time
from pathlib import Path
from typing import Any

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.membership.state.statements import LocalMember, MemberState, StatementSigner
from actors.membership.view import state_of
from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.receiver import GossipReceiver
from actors.messaging.registry import build_registry
from actors.transport.connections.profile import PROFILES
from actors.transport.connections.version import SOFTWARE
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from actors.transport.tcp import TcpTransport
from actors.transport.wire.values import Array, TensorSpec


class MeshProcess:
    """A transport and a gossip mesh, controlled by commands."""

    def __init__(self, folder: Path, run_id: str, profile: str, stage: int) -> None:
        self._identity = Identity.load_or_create(folder)
        self._folder = folder
        self._run_id = run_id
        self._profile = profile
        self._stage = stage
        self._gossip = GossipReceiver()
        registry = build_registry()
        self._transport = TcpTransport(self._identity, run_id, registry, self, PROFILES[profile], gossip=self._gossip)
        self._mesh: GossipDriver | None = None

    async def run(self) -> None:
        """Listen, report the address, and execute commands until standard input closes."""
        address = await self._transport.listen("127.0.0.1", 0)
        crypto = RunCrypto(self._identity, self._run_id)
        name = self._identity.name
        card = LocalMember(
            self._identity.peer_id, name, self._stage, (f"tcp:{address}",), state=MemberState.ACTIVE, version=SOFTWARE
        )
        self._mesh = GossipDriver(
            card,
            StatementSigner(self._run_id, crypto, crypto.credential),
            MEMBERSHIP_PROFILES[self._profile],
            self._transport.gossip,
            self._folder,
            self._on_member_change,
            lambda event: send("note", kind=event.kind, data=event.fields()),
        )
        self._gossip.connect(self._mesh)
        send("listening", address=address, peer=self._identity.peer_id, name=name)
        reader = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        pipe, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        loop.add_signal_handler(signal.SIGTERM, reader.feed_eof)
        try:
            while line := await reader.readline():
                command = json.loads(line)
                await self._execute(command)
                if command["do"] == "leave":
                    break
        finally:
            pipe.close()
            self._mesh.close()
            await self._transport.close()

    async def _execute(self, command: dict[str, Any]) -> None:
        assert self._mesh is not None
        match command["do"]:
            case "join":
                self._mesh.join(tuple(f"tcp:{address}" for address in command["addresses"]))
            case "block":
                self._transport.gossip.block(set(command["peers"]))
            case "update":
                self._mesh.update(**command["changes"])
            case "status":
                self._send_status()
            case "leave":
                await self._mesh.leave()

    def _send_status(self) -> None:
        assert self._mesh is not None
        core = self._mesh.core
        states = {record.name: state_of(core, record) for record in core.records.values()}
        incarnations = {record.name: record.incarnation for record in core.records.values()}
        send(
            "status",
            view=f"{core.view_hash:016x}",
            states=states,
            incarnations=incarnations,
            health=core.health,
            beyond=len(core.partitioned),
            split=len(core.diverged),
            refused=dict(core.refused),
        )

    def _on_member_change(self, peer_id: str, what: str) -> None:
        assert self._mesh is not None
        record = self._mesh.core.records.get(peer_id)
        send("changed", name=record.name if record else peer_id[:8], what=what)

    # TransportEvents

    def on_message(self, peer_id: str, message: object, tensors: tuple[Array, ...]) -> None:
        """Ignore it: members send no messages over data links."""

    def on_peer_up(self, peer_id: str) -> None:
        """Do nothing: there are no data links."""

    def on_peer_down(self, peer_id: str, reason: str) -> None:
        """Do nothing: there are no data links."""

    def admit(self, peer_id: str, message: object, specs: tuple[TensorSpec, ...]) -> str | None:
        """Refuse all tensors."""
        return "a member without shards accepts no tensors"

    def on_slowed(self, peer_id: str) -> None:
        """Do nothing: such a peer is only read more slowly."""

    def on_refused(self, reason: str, detail: str, source: str) -> None:
        """Report that a message was refused."""
        send("refused", reason=reason, detail=detail)


def send(event: str, /, **values: Any) -> None:
    """Write one message."""
    sys.stdout.write(json.dumps({"t": time.monotonic(), "event": event, **values}) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Run one member until its standard input closes."""
    logging.basicConfig(level=logging.ERROR)
    folder, run_id, profile = sys.argv[1:4]
    stage = int(sys.argv[4]) if len(sys.argv) > 4 else 0

    async def member() -> None:
        await MeshProcess(Path(folder), run_id, profile, stage).run()

    asyncio.run(member())


if __name__ == "__main__":
    main()
