"""A member that floods a participant, as a process.

    python -m benchmarks.hostile.flood FOLDER ADDRESS MBIT_PER_S

FOLDER holds the identity of a member whose id is smaller than the participant's, because that one dials. The process
sends while the last line of standard input was a step's id, and rests while it was empty. It sends what costs the
receiver most: requests that have to be answered, messages about later steps that have to be kept, signed statements
that have to be verified, and tensors that are not expected. It reads nothing, so that answers pile up.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import sys
import threading
import time
from pathlib import Path

import numpy as np

from actors.membership.state.messages import Gossip, encode
from actors.membership.state.statements import Evidence, FailureState, StatementSigner
from actors.messaging.registry import build_registry
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.messages import Accepted, DecisionRequest
from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Hello
from actors.transport.connections.version import PROTOCOL, SOFTWARE
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity
from actors.transport.security.tls import client_context
from actors.transport.wire.frame import build
from actors.transport.wire.schema import Lane
from tests.worlds.runtime.numpy_model import RUN

BLOCK = 100_000
"""Bytes that are sent at once."""
STATEMENTS = 20_000
"""Different signed statements: more than a receiver remembers."""
REGISTRY = build_registry().merged(LINK_MESSAGES)


class Flood:
    """Three connections to one participant, as a member has them."""

    def __init__(self, folder: Path, address: str, bytes_per_s: float) -> None:
        self._identity = Identity.load_or_create(folder)
        self._address = split_address(address)
        self._rate = bytes_per_s
        self.step_id: int | None = None
        """The step under way; None while it rests."""
        self._gossip_at = 0
        self._statements = self._signed()

    def _signed(self) -> list[bytes]:
        """Return gossip messages with statements that the receiver has to verify."""
        crypto = RunCrypto(self._identity, RUN)
        signer = StatementSigner(RUN, crypto, crypto.credential)
        me = self._identity.peer_id
        wires = [
            signer.sign_failure(f"{number:064x}", number, FailureState.SUSPECT, Evidence.SILENT, me).wire
            for number in range(STATEMENTS)
        ]
        return [encode(Gossip(tuple(wires[at : at + 64]))) for at in range(0, STATEMENTS, 64)]

    def run(self) -> None:
        """Flood over all three connections, each with a third of the rate."""
        for make in (self._control, self._bulk, self._gossip):
            threading.Thread(target=self._send, args=(make,), daemon=True).start()
        for line in sys.stdin:
            self.step_id = int(line) if line.strip() else None

    def _control(self) -> bytes:
        """Requests, and votes in later slots."""
        votes = [_wire(Accepted((self.step_id or 0) + 50 + number, 1, 1)) for number in range(8)]
        return _wire(DecisionRequest(0)) * 8 + b"".join(votes)

    def _bulk(self) -> bytes:
        """Slices of the next step, which are kept, and of a step long ago."""
        values = np.zeros(4096, np.float32)
        step_id = self.step_id or 0
        later = GradientSlice(step_id + 1, step_id + 1, 9, 9, AllReducePhase.SCATTER, 0)
        return _wire(later, values) + _wire(GradientSlice(0, 0, 0, 0, AllReducePhase.SCATTER, 0), values[:10]) * 20

    def _gossip(self) -> bytes:
        self._gossip_at = (self._gossip_at + 1) % len(self._statements)
        return _gossip_frame(FrameKind.DATA, self._statements[self._gossip_at])

    def _send(self, make: object) -> None:
        """Keep a connection, and send blocks at the rate while the flood is on."""
        while True:
            if self.step_id is None:
                time.sleep(0.05)
                continue
            with contextlib.suppress(OSError):
                self._send_until_closed(make)
            time.sleep(0.05)

    def _send_until_closed(self, make: object) -> None:
        assert callable(make)
        gossip = make == self._gossip
        connection = self._open(Lane.BULK if make == self._bulk else Lane.CONTROL, gossip=gossip)
        due = time.monotonic()
        with connection:
            while True:
                if self.step_id is None:
                    time.sleep(0.05)
                    due = time.monotonic()
                    continue
                block = make()
                block *= max(1, BLOCK // len(block))
                connection.sendall(block)
                due += 3 * len(block) / self._rate
                time.sleep(max(0.0, due - time.monotonic()))

    def _open(self, lane: Lane, *, gossip: bool) -> ssl.SSLSocket:
        context = client_context(self._identity, gossip=gossip)
        connection = context.wrap_socket(socket.create_connection(self._address, timeout=30))
        hello = Hello(PROTOCOL, SOFTWARE, RUN, lane, self._identity.name, "flood", 0, "")
        connection.sendall(_gossip_frame(FrameKind.HELLO, LINK_MESSAGES.encode(hello)) if gossip else _wire(hello))
        return connection


def _wire(message: object, *tensors: np.ndarray) -> bytes:
    return b"".join(build(REGISTRY, message, tensors).buffers)


def _gossip_frame(kind: FrameKind, body: bytes) -> bytes:
    return bytes((kind, *len(body).to_bytes(3, "big"))) + body


if __name__ == "__main__":
    Flood(Path(sys.argv[1]), sys.argv[2], float(sys.argv[3]) * 1e6 / 8).run()
