"""Measures the rates up and down, and the loss, between this machine and a participant."""

from __future__ import annotations

import contextlib
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from actors.transport.connections.address import split_address
from actors.transport.connections.sockets import loss_of, set_options
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.gossip.speed_test import FRAME_BYTES
from actors.transport.security.tls import client_context
from actors.transport.wire.errors import WireError
from orchestrator.doctor.finding import Finding, Level, good
from orchestrator.doctor.greeting import TIMEOUT_S, Greeter, read_frame, write_frame

BATCHES = (2, 8, 32, 128)
"""Frames that are sent at once, until that takes `ENOUGH_S`. The earlier batches end TCP's slow start."""
ENOUGH_S = 0.5
MAX_TRIES = 3
MIN_MBPS, MAX_LOSS = 5.0, 0.02


@dataclass(frozen=True)
class PathSpeed:
    """Lower bounds for this machine: the participant's own connection may be the slower one."""

    up_mbps: float
    down_mbps: float
    loss: float | None
    """Share of the packets of the upload that were sent again; None if the system does not say it."""


def measure_speed(greeter: Greeter, addresses: Sequence[str]) -> PathSpeed | None:
    """Measure against the first participant that allows it. Takes up to 6 MB each way."""
    context = client_context(greeter.identity, gossip=True)
    for address in addresses[:MAX_TRIES]:
        with (
            contextlib.suppress(OSError, WireError),
            socket.create_connection(split_address(address), TIMEOUT_S) as plain,
            context.wrap_socket(plain) as connection,
        ):
            set_options(connection, None)
            write_frame(connection, FrameKind.HELLO, greeter.hello)
            read_frame(connection)
            up, loss = _rate(connection, bytes(FRAME_BYTES)), loss_of(connection)
            down = _rate(connection, b"\1")
            write_frame(connection, FrameKind.BYE, b"")
            return PathSpeed(up, down, loss)
    return None


def _rate(connection: ssl.SSLSocket, request: bytes) -> float:
    """Return Mbit/s. Raises OSError."""
    round_trip = _exchange(connection, b"", 1)
    for frames in BATCHES:
        if (seconds := _exchange(connection, request, frames)) > ENOUGH_S + round_trip:
            break
    return frames * FRAME_BYTES * 8e-6 / max(seconds - round_trip, seconds / 2)


def _exchange(connection: ssl.SSLSocket, request: bytes, frames: int) -> float:
    """Return the seconds until all requests are answered."""
    began = time.monotonic()
    for _ in range(frames):
        write_frame(connection, FrameKind.SPEED, request)
    if not all(read_frame(connection) for _ in range(frames)):
        raise ConnectionRefusedError("it allows no test now")
    return time.monotonic() - began


def check_speed(speed: PathSpeed | None) -> Iterator[Finding]:
    """Say what a measurement means."""
    if speed is None:
        yield Finding("rates", Level.WARNING, "no participant could be measured against", "Try again in an hour")
        return
    rates = f"at least {speed.up_mbps:.1f} Mbit/s up and {speed.down_mbps:.1f} Mbit/s down"
    if min(speed.up_mbps, speed.down_mbps) < MIN_MBPS:
        yield Finding("rates", Level.WARNING, rates, "This may slow the run down: end other uploads and downloads")
    else:
        yield good("rates", rates)
    if speed.loss is not None:
        lost = f"{speed.loss:.1%} of the packets had to be sent again at full speed"
        remedy = "If `tessera status` also shows loss during a run, use a cable"
        yield Finding("loss", Level.WARNING, lost, remedy) if speed.loss > MAX_LOSS else good("loss", lost)
