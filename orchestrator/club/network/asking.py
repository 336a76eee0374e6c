"""A guest's side of the lobby: it asks the host, or any member, for the newest notice."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from typing import TypeVar

from actors.nat.tunnel.client import exchange_letters
from actors.steps.consensus.decision import REFERENCE
from actors.transport.connections.address import split_address
from actors.transport.connections.messages import LINK_MESSAGES, Hello
from actors.transport.connections.sockets import dial_blocking
from actors.transport.connections.version import PROTOCOL
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security.identity import Identity
from actors.transport.security.tls import client_context, peer_id_of
from actors.transport.wire.errors import WireError
from checkpoint.sealing.format.charter import Charter
from orchestrator.club.formats.notice import Correction, Notice
from orchestrator.club.life.events import Answer
from orchestrator.club.network.lobby import REFUSED
from orchestrator.config.run_config import ConfigError
from orchestrator.run.doctor.greeting import TIMEOUT_S, Greeter, frame, read_frame

Result = TypeVar("Result")


class OwnPortError(ConnectionResetError):
    """A call has reached the caller's own participant, which takes no connection with its own key."""


class Network:
    """How a command reaches other members. The simulation hands in its own."""

    def exchange(self, greeter: Greeter, address: str, request: bytes) -> tuple[str, bytes]:
        """Return the peer id at an address, and its answer. Raises OSError, ValueError, WireError."""
        with dial_blocking(
            client_context(greeter.identity, gossip=True), *split_address(address), TIMEOUT_S
        ) as connection:
            peer_id = peer_id_of(connection)
            # All at once, or the peer would use this connection for its gossip to this machine's participant.
            frames = (FrameKind.HELLO, greeter.hello), (FrameKind.NOTICE, request), (FrameKind.BYE, b"")
            try:
                connection.sendall(b"".join(frame(*one) for one in frames))
                theirs = LINK_MESSAGES.decode(read_frame(connection))
                if isinstance(theirs, Hello) and theirs.protocol != PROTOCOL:
                    raise WireError("wrong-version", "a member with another protocol counts as away")
                return peer_id, read_frame(connection, skips_gossip=True)
            except OSError as error:
                if peer_id == greeter.identity.peer_id:
                    raise OwnPortError(*error.args) from error
                raise

    def exchange_at_relay(self, identity: Identity, relay: str, letter: bytes) -> dict[str, bytes]:
        """Leave a letter at a relay, and return those of the other members. Raises OSError, ValueError."""
        with ThreadPoolExecutor(1) as pool:  # the caller's thread may have an event loop, as in a notebook
            return pool.submit(asyncio.run, exchange_letters(relay, identity, letter)).result()

    def at_each(self, addresses: Sequence[str], call: Callable[[str], Result]) -> Iterator[Result]:
        """Make a call for all addresses at once, and yield the results as they come."""
        pool = ThreadPoolExecutor(max(1, len(addresses)))
        try:
            yield from (one.result() for one in as_completed([pool.submit(call, one) for one in addresses]))
        finally:
            pool.shutdown(wait=False)


NETWORK = Network()


def ask_all(
    greeter: Greeter,
    addresses: Sequence[str],
    request: bytes = b"",
    charters: Sequence[Charter] = (),
    network: Network = NETWORK,
    reached: Callable[[str], None] = lambda address: None,
    applies_at: str = "",
) -> tuple[Answer, ...]:
    """Return the notices at these addresses. Raises ConfigError if the host refuses the application in `request`.

    Args:
        greeter: who asks.
        addresses: of members.
        request: an application, or nothing.
        charters: the known ones, by which a new host is believed.
        network: makes the calls.
        reached: gets each address at which a member has answered, also with a notice that cannot be checked yet.
        applies_at: the only address whose refusal counts. A member who waits to become the host has a lobby, too.
    """

    def ask_one(address: str) -> Answer | None:
        try:
            return _ask(greeter, address, request, charters, network, reached)
        except ConfigError:
            if applies_at in ("", address):
                raise
            return None

    answers = []
    for answer in network.at_each(addresses, ask_one):
        if answer is not None:
            answers.append(answer)
            is_from_host = bool(answer.decision) or not answer.notice.founders
            if is_from_host and not _is_of_former_host(answer.notice, charters):  # so dead addresses cost no time
                break
    return tuple(answers)


def _is_of_former_host(notice: Notice, charters: Sequence[Charter]) -> bool:
    """Her run may go on while her successor gathers the members."""
    named = notice.charters[-1].digest if notice.charters else notice.charter
    return any(one.authority != charters[-1].authority and one.digest == named for one in charters)


def correct(greeter: Greeter, address: str, correction: Correction, network: Network = NETWORK) -> None:
    """Show this machine's notice to a member that has an older one."""
    with contextlib.suppress(ConfigError):  # any peer can answer with a refusal, which only an applicant has to heed
        _ask(greeter, address, correction.to_bytes(), network=network)


def ask(greeter: Greeter, addresses: Sequence[str], known: Notice | None, request: bytes = b"") -> Answer | None:
    """Return the newest notice at these addresses, unless it is older than the `known` one.

    Raises ConfigError if the host refuses the application in `request`.
    """
    answers = (one for one in ask_all(greeter, addresses, request) if known is None or not known.replaces(one.notice))
    return max(answers, key=lambda one: one.rank, default=None)


def _ask(
    greeter: Greeter,
    address: str,
    request: bytes,
    charters: Sequence[Charter] = (),
    network: Network = NETWORK,
    reached: Callable[[str], None] = lambda address: None,
) -> Answer | None:
    """Return None for any failure. `check_reachable` explains those to the user."""
    try:
        peer_id, data = network.exchange(greeter, address, request)
        reached(address)
        if not (request and data.startswith(REFUSED)):
            line, _, signed = data.partition(b"\n")
            notice = Notice.parse(signed, greeter.identity.ca_path.read_bytes(), charters)
            is_believed = [one.peer_id for one in notice.founders[:1]] == [peer_id]
            decision = line.decode() if is_believed and REFERENCE.fullmatch(line.decode()) else ""
            return Answer(address, notice, signed, decision) if notice.run_id == greeter.run_id else None
    except OSError, ValueError, WireError:
        return None
    why = "".join(filter(str.isprintable, data.removeprefix(REFUSED)[:200].decode(errors="replace")))
    raise ConfigError(f"The host of {greeter.run_id} refuses this machine: {why}.")
