"""A stranger's side of the talk with the doors of a run."""

from __future__ import annotations

import secrets
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from actors.transport.connections.address import split_address
from actors.transport.connections.sockets import connect_blocking
from actors.transport.connections.version import PROTOCOL
from actors.transport.security.identity import Identity
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.admission.messages import (
    MAX_ANSWER_BYTES,
    MAX_PADDING,
    PADDING_FOLLOWS,
    REQUEST,
    Answer,
    Request,
    frame,
    halves,
    read_answer,
)

TIMEOUT_S = 10.0
FIRST_PADDING = 256 << 10
MEASURED_S = 1.0
"""The padding grows until it takes this long."""


class NoDoorError(Exception):
    """No door of the run answers. The message says why."""


def is_conclusive(padding: int, up_mbps: float, down_mbps: float) -> bool:
    """Whether a measurement has lasted long enough in the slower direction. `down_mbps` is 0 if it is not known."""
    return padding >= MAX_PADDING or min(up_mbps, down_mbps or up_mbps) * MEASURED_S <= 8e-6 * padding


def exchange_over_tcp(door: str, request: bytes, padding: int) -> bytes:
    """Send a request's frame and its padding to a door, and return the answer. Raises OSError and ValueError."""
    with connect_blocking(*split_address(door), TIMEOUT_S) as connection:
        deadline = time.monotonic() + TIMEOUT_S * (11 if padding else 2)
        connection.sendall(request)
        if padding and _read(connection, 1, deadline) == b"\1":
            connection.settimeout(deadline - time.monotonic())
            connection.sendall(secrets.token_bytes(padding))
        first = _read(connection, 1, deadline)
        if padding and first == PADDING_FOLLOWS:
            for size in halves(padding):
                _read(connection, size, deadline)
                connection.sendall(PADDING_FOLLOWS)
            first = _read(connection, 1, deadline)
        length = int.from_bytes(first + _read(connection, 3, deadline), "big")
        if length > MAX_ANSWER_BYTES:
            raise ValueError("what answers there is no admission server")
        return _read(connection, length, deadline)


@dataclass
class DoorClient:
    """Asks the door that has answered last, since each has a queue of its own, and the others if it is silent."""

    line: PublicLine
    name: str
    account: Identity
    machine: Identity
    door: str = ""
    """The address that is asked first. Without one, the machine's key chooses it, which spreads the machines."""
    exchange: Callable[[str, bytes, int], bytes] = exchange_over_tcp
    """How a request reaches a door. The simulation hands in its own."""
    tflops: float = 0.0
    limit_mbps: float = 0.0
    down_limit_mbps: float = 0.0
    """See `Request` for these three."""
    down_mbps: float = 0.0
    """The downlink that the last call of `uplink_mbps` has found; 0 if the door has not measured it."""

    def ask(self, wants: Literal["terms", "ticket", "news"], padding: int = 0) -> Answer:
        """Return a door's answer. Raises NoDoorError."""
        doors = self.line.doors
        first = doors.index(self.door) if self.door in doors else self.machine.public_key[0] % len(doors)
        problems = []
        for door in (*doors[first:], *doors[:first]):
            try:
                answer = self._ask(door, wants, padding)
            except (OSError, ValueError) as error:
                problems.append(f"{door}: {_cause(error)}")
            else:
                self.door = door
                return answer
        raise NoDoorError("; ".join(problems))

    def uplink_mbps(self) -> float:
        """Return the rate at which this machine can send to a door; 0 if that is busy. Raises NoDoorError."""
        padding = FIRST_PADDING
        while True:
            answer = self.ask("news", padding)
            self.down_mbps = answer.down_mbps
            if is_conclusive(padding, answer.up_mbps, answer.down_mbps):
                return answer.up_mbps
            padding *= 4

    def _ask(self, door: str, wants: Literal["terms", "ticket", "news"], padding: int) -> Answer:
        request = Request(
            wants=wants,
            line=self.line.encode(),
            name=self.name,
            key=self.account.peer_id,
            machine=self.machine.peer_id,
            level=PROTOCOL,
            nonce=secrets.token_hex(16),
            padding=padding,
            tflops=self.tflops,
            limit_mbps=self.limit_mbps,
            takes_padding=padding > 0,
            down_limit_mbps=self.down_limit_mbps,
        )
        body = request.model_dump_json().encode()
        answer = self.exchange(door, frame(body, self.account.sign(REQUEST + body)), padding)
        return read_answer(answer, self.line.owner, request.nonce)


def _read(connection: socket.socket, size: int, deadline: float) -> bytes:
    data = bytearray()
    while len(data) < size:
        connection.settimeout(max(0.001, deadline - time.monotonic()))
        if not (part := connection.recv(size - len(data))):
            raise ConnectionResetError
        data += part
    return bytes(data)


def _cause(error: Exception) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "nothing listens there"
    if isinstance(error, TimeoutError | ConnectionError):
        return "no answer"
    if isinstance(error, OSError):
        return error.strerror or str(error)
    return str(error) if type(error) is ValueError else "what answers there is no admission server"
