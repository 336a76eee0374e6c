"""Greets participants of a run as one that is about to join, and says which of them answer, and why others do not.

A *greeting* opens a gossip connection with the ticket's certificate, exchanges hellos and closes it again. So `tessera
doctor`, and a machine that is about to join, can name the cause of a failure and a remedy before any participant is
started. `path.py` and `line.py` use the helpers here for their own requests.
"""

from __future__ import annotations

import re
import socket
import ssl
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from actors.transport.connections.address import is_loopback, split_address
from actors.transport.connections.handshake import needed_version
from actors.transport.connections.messages import LINK_MESSAGES, Hello, Refusal
from actors.transport.connections.proxy import ProxyError, own_ways
from actors.transport.connections.sockets import dial_blocking, last_way, own_addresses
from actors.transport.connections.version import PROTOCOL, SOFTWARE
from actors.transport.gossip.access_link import FRAME_BYTES
from actors.transport.gossip.gossip_connection import MAX_FRAME, FrameKind
from actors.transport.security.identity import Identity
from actors.transport.security.tls import client_context
from actors.transport.wire.errors import WireError
from actors.transport.wire.schema import Lane
from orchestrator.config.run_config import ConfigError
from orchestrator.run.doctor.finding import Finding, Level, good

TIMEOUT_S = 5.0
"""The time limit for each of: the connection, the TLS handshake, the answer. Slow home links need up to one second."""
ANSWERS = (FrameKind.HELLO, FrameKind.REFUSAL, FrameKind.OBSERVED, FrameKind.SPEED, FrameKind.NOTICE)
MAX_SKIPPED = 256
"""The most frames that `read_frame` reads in search of an answer."""

CLOCK = "Set the clock of this machine, and try again"
PROXY_REMEDY = "Check that the other side runs, and that the proxy runs and allows this host and port"
ALERTS = {
    "certificate is not yet valid": ("the participant's certificate is not valid yet", CLOCK),
    "certificate has expired": ("the participant's certificate has expired", f"{CLOCK}; else ask the run's owner"),
    "certificate verify failed": ("another run listens there", "Ask the run's owner for another ticket"),
    "alert certificate expired": ("the participant finds this ticket expired", "Ask the run's owner for another one"),
    "alert bad certificate": ("the participant finds this ticket not valid", f"{CLOCK}; else ask the run's owner"),
    "alert unknown ca": ("another run listens there", "Ask the run's owner for another ticket"),
}
"""Part of an error of OpenSSL -> (what it means, what to do)."""


@dataclass(frozen=True)
class Greeter:
    """The identity with which this machine greets the participants of a run."""

    identity: Identity
    """The greeter's identity, with its certificate."""
    run_id: str
    name: str
    dial_back: bytes | None = None
    """A request to connect to this machine, which follows the greeting."""

    @property
    def own_hello(self) -> Hello:
        """The first message of its connections."""
        return Hello(PROTOCOL, SOFTWARE, self.run_id, Lane.CONTROL, self.name, "", 0, "")

    @property
    def hello(self) -> bytes:
        """The first message of the greeter's connections, encoded."""
        return LINK_MESSAGES.encode(self.own_hello)

    def greet(self, address: str) -> Finding:
        """Connect to a participant, and return whether it accepts this one."""
        began = time.monotonic()
        try:
            cause, remedy = self._greet(address)
        except ProxyError as error:
            cause = str(error)
            remedy = PROXY_REMEDY
        except socket.gaierror:
            cause = "the name is not known"
            remedy = "Check the DNS of this machine"
        except ConnectionRefusedError:
            cause = "nothing listens there"
            remedy = "The run may have ended: ask its owner"
        except TimeoutError:
            cause = "no answer"
            remedy = "Check that this network allows outgoing connections to this port"
        except ssl.SSLError as error:
            cause, remedy = _explained(error)
        except ConnectionError:
            cause = "the connection was cut"
            remedy = "Check whether a firewall or proxy of this network cuts it"
        except WireError:
            cause = "what answers there is no participant"
            remedy = "Ask the run's owner for another ticket"
        except OSError as error:
            cause = f"it cannot be reached: {error.strerror or error}"
            remedy = "Check the connection of this machine"
        if cause:
            return Finding(address, Level.PROBLEM, cause, remedy)
        return good(address, f"it answers after {(time.monotonic() - began) * 1000:.0f} ms{last_way(address)}")

    def _greet(self, address: str) -> tuple[str, str]:
        """Return why the participant refuses, and what to do; empty if it does not."""
        context = client_context(self.identity, gossip=True)
        with dial_blocking(context, *split_address(address), TIMEOUT_S) as connection:
            write_frame(connection, FrameKind.HELLO, self.hello)
            theirs = LINK_MESSAGES.decode(read_frame(connection))
            if self.dial_back is not None:
                write_frame(connection, FrameKind.DIAL_BACK, self.dial_back)
            write_frame(connection, FrameKind.BYE, b"")
        if isinstance(theirs, Refusal):
            return f"it refuses: {theirs.detail}", "Ask the run's owner"
        if not isinstance(theirs, Hello):
            raise WireError("no-hello", "this is no hello")
        if theirs.protocol != PROTOCOL:
            needed = needed_version(self.own_hello, theirs)
            cause = f"it has Tessera {theirs.software[:32]}, and this is {SOFTWARE}: both need {needed}"
            return cause, "Install that version, and repeat the command"
        if theirs.run_id != self.run_id:
            return "another run listens there", "Ask the run's owner for another ticket"
        return "", ""


def frame(kind: FrameKind, body: bytes) -> bytes:
    """Return a frame of a gossip connection: one byte for the kind, three for the length, and the body."""
    return bytes((kind, *len(body).to_bytes(3, "big"))) + body


def write_frame(connection: ssl.SSLSocket, kind: FrameKind, body: bytes) -> None:
    """Send a frame of a gossip connection."""
    connection.sendall(frame(kind, body))


def read_frame(connection: ssl.SSLSocket, *, skips_gossip: bool = False) -> bytes:
    """Return the content of the next frame. Raises ConnectionError at the end, and WireError for what is no frame.

    skips_gossip: while a long request arrives, a participant takes the connection for a member's, and gossips on it.
    """
    for _ in range(MAX_SKIPPED):
        head = read_exactly(connection, 4)
        size = int.from_bytes(head[1:], "big")
        if not (skips_gossip and head[0] in (FrameKind.DATA, FrameKind.ENVELOPE) and size <= MAX_FRAME):
            break
        read_exactly(connection, size)
    if head[0] == FrameKind.BYE:
        raise ConnectionResetError("it has closed the connection without an answer")
    if head[0] not in ANSWERS or size > (MAX_FRAME if head[0] == FrameKind.NOTICE else FRAME_BYTES):
        raise WireError("no-hello", "this is no hello")
    return read_exactly(connection, size)


def read_exactly(connection: ssl.SSLSocket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        part = connection.recv(size - len(data))
        if not part:
            raise ConnectionResetError("the connection ended")
        data += part
    return data


def _explained(error: ssl.SSLError) -> tuple[str, str]:
    text = re.sub("[^a-z]+", " ", str(error).lower())
    for part, explanation in ALERTS.items():
        if part in text:
            return explanation
    return "what answers there is no participant", "Check whether a proxy or login page of this network answers instead"


def greet_all(greeter: Greeter, addresses: Sequence[str]) -> list[Finding]:
    """Greet participants at these addresses, all at the same time."""
    with ThreadPoolExecutor(max(1, len(addresses))) as pool:
        return list(pool.map(greeter.greet, addresses))


def check_reachable(greeter: Greeter, addresses: Sequence[str]) -> list[str]:
    """Return the addresses of the participants that accept this one. Raises ConfigError, with the reasons, for none."""
    findings = greet_all(greeter, addresses)
    if accepting := [finding.about for finding in findings if finding.level is Level.GOOD]:
        return accepting
    has_way_out = own_addresses() or own_ways().proxies
    if not has_way_out and not all(is_loopback(split_address(address)[0]) for address in addresses):
        raise ConfigError(f"Run {greeter.run_id} cannot be reached: this machine has no network. Connect it.")
    causes: dict[tuple[str, str], list[str]] = {}
    for finding in findings:
        causes.setdefault((finding.text, finding.remedy), []).append(finding.about)
    reasons = "; ".join(f"{', '.join(where)}: {cause} ({remedy})" for (cause, remedy), where in causes.items())
    raise ConfigError(f"No participant of run {greeter.run_id} can be reached. {reasons}.")
