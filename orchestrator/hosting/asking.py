"""A guest's side of the lobby: it asks the host, or any member, for the newest notice."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass

from actors.steps.consensus.decision import REFERENCE
from actors.transport.connections.address import split_address
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security.tls import client_context, peer_id_of
from actors.transport.wire.errors import WireError
from orchestrator.config.run_config import ConfigError
from orchestrator.doctor.greeting import TIMEOUT_S, Greeter, frame, read_frame
from orchestrator.hosting.lobby import REFUSED
from orchestrator.hosting.notice import Notice

WATCH_S = 10.0
"""The time between two questions of a guest whose run makes no progress."""


@dataclass(frozen=True)
class Answer:
    """A notice as it has arrived."""

    address: str
    notice: Notice
    signed: bytes
    decision: str
    """The decision from which a newcomer checks all later ones. Only the host's own participant is believed in this."""


def ask(greeter: Greeter, addresses: Sequence[str], known: Notice | None, request: bytes = b"") -> Answer | None:
    """Return the newest notice at these addresses, unless it is older than the `known` one.

    Raises ConfigError if the host refuses the application in `request`.
    """
    pool, best = ThreadPoolExecutor(max(1, len(addresses))), None
    try:
        for call in as_completed([pool.submit(_ask, greeter, address, request) for address in addresses]):
            answer = call.result()
            if answer is None or (known is not None and known.replaces(answer.notice)):
                continue
            if answer.decision or not answer.notice.founders:  # the host itself, so dead addresses cost no time
                return answer
            best = answer if best is None or answer.notice.replaces(best.notice) else best
        return best
    finally:
        pool.shutdown(wait=False)


def _ask(greeter: Greeter, address: str, request: bytes) -> Answer | None:
    """Return None for any failure. `check_reachable` explains those to the user."""
    try:
        with (
            socket.create_connection(split_address(address), TIMEOUT_S) as plain,
            client_context(greeter.identity, gossip=True).wrap_socket(plain) as connection,
        ):
            peer_id = peer_id_of(connection)
            # All at once, or the peer would use this connection for its gossip to this machine's participant.
            frames = (FrameKind.HELLO, greeter.hello), (FrameKind.NOTICE, request), (FrameKind.BYE, b"")
            connection.sendall(b"".join(frame(*one) for one in frames))
            read_frame(connection)
            data = read_frame(connection)
        if not (request and data.startswith(REFUSED)):
            line, _, signed = data.partition(b"\n")
            notice = Notice.parse(signed, greeter.identity.ca_path.read_bytes())
            is_believed = [one.peer_id for one in notice.founders[:1]] == [peer_id]
            decision = line.decode() if is_believed and REFERENCE.fullmatch(line.decode()) else ""
            return Answer(address, notice, signed, decision) if notice.run_id == greeter.run_id else None
    except (OSError, ValueError, WireError):
        return None
    why = "".join(filter(str.isprintable, data.removeprefix(REFUSED)[:200].decode(errors="replace")))
    raise ConfigError(f"The host of {greeter.run_id} refuses this machine: {why}.")


@contextlib.contextmanager
def watched(
    greeter: Greeter, addresses: Sequence[str], known: Notice, progress: Callable[[], int], end: Callable[[], None]
) -> Iterator[threading.Event]:
    """Call `end` when the host has a later notice, as after a night in which the others have finished the training.

    Nobody is asked while the number that `progress` returns changes. Yields an event that is set with the call.
    """
    is_over, is_replaced = threading.Event(), threading.Event()

    def watch() -> None:
        before = progress()
        while not is_over.wait(WATCH_S):
            is_stalled, before = progress() == before, progress()
            if is_stalled and (answer := ask(greeter, addresses, known)) and answer.notice.replaces(known):
                is_replaced.set()
                end()

    threading.Thread(target=watch, name="notices", daemon=True).start()
    try:
        yield is_replaced
    finally:
        is_over.set()
