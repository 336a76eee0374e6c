"""One participant as a process, with the product's runtime and transport, paced shards, and neither Ray nor torch.

    ip netns exec NAME python -m benchmarks.open.sockets.member FOLDER

FOLDER holds its identity and its `Start`. It writes its events and its committed rounds to standard output as lines of
JSON, calls the others when it reads a line, and ends when its standard input closes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import pickle
import sys
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import Int32
from actors.messaging.receiver import Receiver
from actors.messaging.registry import build_registry
from actors.messaging.tensor_admission import most_kept
from actors.participant.event_log import EventLog
from actors.participant.runtime import Endpoint, ParticipantRuntime
from actors.run_events.base import RunEvent
from actors.steps.consensus.proof import ProvenDecision
from actors.transport.connections.profile import PROFILES
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from actors.transport.tcp import TcpTransport
from benchmarks.open.sockets.paced_shards import Pace, PacedShards
from benchmarks.open.sockets.rounds import Round
from benchmarks.testbed.mesh_process import send

START = "start.pickle"


@dataclass(frozen=True)
class Start:
    """What the benchmark gives a process."""

    spec: ParticipantSpec
    host: str
    port: int
    contacts: tuple[str, ...]
    paces: tuple[Pace, ...]
    """Its pace in each stage."""


@dataclass(frozen=True)
class Zeros:
    """Implements `TokenSource`, and is its own opener."""

    fingerprint: str
    shape: tuple[int, int]

    def __call__(self) -> Zeros:
        """Return the tokens."""
        return self

    def microbatch(self, step: int, index: int) -> Int32:
        """Return token ids of shape [B, T + 1]."""
        return np.zeros(self.shape, np.int32)

    def validation(self, index: int) -> Int32:
        """Return the same."""
        return self.microbatch(0, index)


class PrintingLog(EventLog):
    """It also prints what it gets."""

    def add(self, event: RunEvent) -> None:
        """Print an event."""
        super().add(event)
        send("note", kind=event.kind, severity=str(event.severity), sentence=event.sentence)

    def decided(self, proven: ProvenDecision) -> None:
        """Print a flowing round, or an exact step."""
        super().decided(proven)
        record = proven.decision.record
        if record is not None and record.flows:
            send("round", **asdict(Round.of(time.monotonic(), record)))
        elif record is not None and record.tokens:
            send("step", **asdict(Round.of(time.monotonic(), record)))


async def take_part(start: Start) -> None:
    """Run until standard input closes."""
    spec = start.spec
    identity = Identity.load_or_create(Path(spec.folder))
    log = PrintingLog(spec.name)
    receiver = Receiver(log.add)
    profile = PROFILES[spec.mesh.profile]
    transport = TcpTransport(
        identity, spec.run_id, build_registry(), receiver, profile, max_kept=most_kept(spec), gossip=receiver.gossip
    )
    endpoint = Endpoint(transport, receiver, await transport.listen(start.host, start.port))

    def make_shards(served: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> PacedShards:
        return PacedShards(served, start.paces[served.stage.index])

    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    send("listening")
    if await reader.readline():
        runtime = ParticipantRuntime(spec, endpoint, RunCrypto(identity, spec.run_id), log, make_shards)
        runtime.start(start.contacts)
        await reader.read()
    os._exit(0)  # all end together, so none says goodbye


def main() -> None:
    """Run the participant of the folder."""
    logging.basicConfig(level=logging.ERROR)
    asyncio.run(take_part(pickle.loads((Path(sys.argv[1]) / START).read_bytes())))


if __name__ == "__main__":
    main()
