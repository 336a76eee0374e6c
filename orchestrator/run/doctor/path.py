"""Checks of the path to the participants of a run, as they see this machine: router, clock, packet size, speed.

`checkup.py` runs them against participants that have accepted this machine's ticket. `observe` asks them which address
and time they see, and `measure_speed` exchanges filler with one. The `check_` functions turn the results into findings.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import median

from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Observed
from actors.transport.connections.proxy import ways_to
from actors.transport.connections.sockets import address_of, dial_blocking, loss_of, set_options
from actors.transport.gossip.access_link import FRAME_BYTES
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security.tls import client_context
from actors.transport.wire.errors import WireError
from orchestrator.run.doctor.finding import Finding, Level, good
from orchestrator.run.doctor.greeting import TIMEOUT_S, Greeter, read_frame, write_frame

MAX_OBSERVERS = 3
MAX_CLOCK_ERROR_S = 60.0
"""The protocols need no common clock. Certificates, times in reports and `limits.hours` do."""
LARGE_REQUEST = bytes(8000)
"""A request that takes several full packets, which a path with a wrong MTU drops."""
BATCHES = (2, 8, 32, 128)
"""Frames that are sent at once, until that takes `ENOUGH_S`. The earlier batches end TCP's slow start."""
ENOUGH_S = 0.5
MAX_TRIES = 3
MIN_MBPS = 5.0
MAX_LOSS = 0.02


@dataclass(frozen=True)
class Observation:
    """One connection, seen from both ends."""

    inside: tuple[str, int]
    outside: tuple[str, int]
    clock_ahead_s: float
    round_trip_s: float
    segment_bytes: int | None
    """Payload of a full packet; None if these do not arrive."""


def observe(greeter: Greeter, addresses: Sequence[str]) -> list[Observation]:
    """Ask participants what address and time they see, and leave out those that do not answer.

    All connections come from the same port, which shows whether the NAT keeps its mapping across destinations.
    """
    observations: list[Observation] = []
    for address in addresses[:MAX_OBSERVERS]:
        with contextlib.suppress(OSError, ValueError, WireError):
            observations.append(_observe(greeter, address, observations[0].inside[1] if observations else 0))
    return observations


def _observe(greeter: Greeter, address: str, own_port: int) -> Observation:
    host, port = split_address(address)
    if not ways_to(host, port).is_direct:
        raise ConnectionError("the participant would see the proxy, and not this machine")
    plain = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    with client_context(greeter.identity, gossip=True).wrap_socket(plain) as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        connection.settimeout(TIMEOUT_S)
        connection.bind(("", own_port))
        connection.connect((host, port))
        write_frame(connection, FrameKind.HELLO, greeter.hello)
        read_frame(connection)
        began = time.time()
        write_frame(connection, FrameKind.OBSERVE, b"")
        seen = LINK_MESSAGES.decode(read_frame(connection))
        ended = time.time()
        if not isinstance(seen, Observed):
            raise ValueError("another answer")
        segment = None
        with contextlib.suppress(TimeoutError):
            write_frame(connection, FrameKind.OBSERVE, LARGE_REQUEST)
            read_frame(connection)
            segment = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG)
            write_frame(connection, FrameKind.BYE, b"")
        inside = split_address(address_of(connection.getsockname()))
    return Observation(inside, split_address(seen.address), (began + ended) / 2 - seen.time, ended - began, segment)


def check_path(seen: Sequence[Observation]) -> Iterator[Finding]:
    """Yield the findings about the router, the clock and the packet size."""
    if not seen:
        return
    yield _router(seen)
    ahead = median(observation.clock_ahead_s for observation in seen)
    if abs(ahead) > MAX_CLOCK_ERROR_S:
        text = f"it is {abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} those of the participants"
        yield Finding("clock", Level.WARNING, text, "Let this machine get its time from the internet")
    else:
        yield good("clock", f"it differs by {abs(ahead):.1f} s from those of the participants")
    if segment := min(observation.segment_bytes or 0 for observation in seen):
        round_trip_ms = 1000 * median(observation.round_trip_s for observation in seen)
        yield good("packets", f"they carry up to {segment} bytes, and a round trip takes {round_trip_ms:.0f} ms")
    else:
        yield Finding(
            "packets", Level.PROBLEM, "small ones arrive, large ones do not", "Set this machine's MTU to 1280"
        )


def _router(seen: Sequence[Observation]) -> Finding:
    """Classify the NAT by its mapping behaviour (RFC 4787), on which hole punching depends."""
    first = seen[0]
    if all(observation.inside == observation.outside for observation in seen):
        return good("router", "no NAT is between this machine and the run")
    # Connections over another interface say nothing about this mapping.
    alike = [observation.outside for observation in seen if observation.inside == first.inside]
    if len(set(alike)) == 1 and (len(alike) > 1 or first.inside[1] == first.outside[1]):
        return good("router", "its NAT uses one port for all destinations, so most other sites can connect directly")
    certainty = "is" if len(alike) > 1 else "may be"
    text = f"its NAT {certainty} symmetric, so connections to other sites take a relay"
    return Finding("router", Level.WARNING, text, "Join with mesh.map_port=true, or forward a port")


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
            dial_blocking(context, *split_address(address), TIMEOUT_S) as connection,
        ):
            set_options(connection, None)
            write_frame(connection, FrameKind.HELLO, greeter.hello)
            read_frame(connection)
            up = _rate(connection, bytes(FRAME_BYTES))
            loss = loss_of(connection)
            down = _rate(connection, b"\1")
            write_frame(connection, FrameKind.BYE, b"")
            return PathSpeed(up, down, loss)
    return None


def _rate(connection: ssl.SSLSocket, request: bytes) -> float:
    """Return the Mbit/s of the first batch of requests that takes long enough, or of the largest. Raises OSError."""
    round_trip = _exchange(connection, b"", 1)
    for frames in BATCHES:
        if (seconds := _exchange(connection, request, frames)) > ENOUGH_S + round_trip:
            break
    # The round trip is no transfer time, but at most half of the time is taken off for it.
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
