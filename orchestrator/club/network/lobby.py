"""The host's port before its participant starts: machines with a ticket report there, and get the newest notice."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from actors.club.courier import MAIL, PostOffice, read_call
from actors.messaging.receiver import Receiver
from actors.participant.storage.state_dir import CORRECTION, CORRECTIONS, HEARD, mail_folder, removed_machines
from actors.transport.connections.listener_thread import ListenerThread
from actors.transport.connections.profile import PROFILES
from actors.transport.security.credentials import RunCrypto
from actors.transport.tcp import TcpTransport
from actors.transport.wire.schema import MessageRegistry
from checkpoint.format.names import PARTICIPANT_NAME
from checkpoint.sealing.format.charter import Charter
from checkpoint.sealing.format.keys import PublicKey
from orchestrator.club.folder.host_record import Training
from orchestrator.club.formats.notice import Application, Correction, Notice
from orchestrator.club.life import events as life
from orchestrator.club.life.events import Present
from orchestrator.tickets.joining.clock import CLOCK, Clock

log = logging.getLogger("tessera.hosting")
MAX_FAILURE = 400
"""This many characters of a member's reason are shown to the host."""
ABSENT_S = 10.0
"""A machine that has not reported for this long has gone, and the run does not begin with it."""
LOOK_S = 0.2
MAX_WAITING = 256
REFUSED = b"refused\n"
"""The mark that begins an answer that has a reason in place of a notice."""


@dataclass(frozen=True)
class _Waiting:
    peer_id: str
    application: Application
    heard_at: float


class Lobby:
    """Knows who waits. It has no clock and no socket.

    Args:
        crypto: checks certificates against the run's authority.
    """

    def __init__(self, crypto: RunCrypto) -> None:
        self._crypto = crypto
        self._waiting: dict[str, _Waiting] = {}
        """The machines that wait, by the name of the ticket."""
        self.revoked: Collection[str] = ()
        """Names of tickets and delegates that the host has taken back."""

    def report(self, now: float, peer_id: str, request: bytes) -> str:
        """Take the application of an authenticated peer. Return why it is refused, or else an empty text."""
        try:
            application = Application.parse(request)
            credential = bytes.fromhex(application.credential)
            trustee = PublicKey.parse(application.trustee)
        except ValueError:
            return "it cannot read what this machine reports. Install the host's version of Tessera"
        crypto = self._crypto
        name = crypto.certified_name(credential) or ""
        ticket = crypto.ticket(credential)
        if not (crypto.certified(peer_id, credential) and ticket and PARTICIPANT_NAME.fullmatch(name)):
            return "this ticket is not valid. Ask for another one"
        if self._is_revoked(name):
            return "this ticket was taken back. Ask for another one"
        others = {peer: one for peer, one in self.present(now).items() if peer != peer_id}
        if any(one.offer.name == name for one in others.values()):
            return "another machine already waits with this ticket. Each machine needs its own"
        if len(others) >= MAX_WAITING:
            return f"{MAX_WAITING} machines wait already. Join when the run has begun"
        named = application.named(name, crypto.group(credential) or ticket.partition("/")[0])
        self._waiting[name] = _Waiting(peer_id, replace(named, trustee=str(trustee)), now)
        return ""

    def present(self, now: float) -> Present:
        """Return those who wait now, and forget the others."""
        recent = {name: one for name, one in self._waiting.items() if now - one.heard_at < ABSENT_S}
        self._waiting = {name: one for name, one in recent.items() if not self._is_revoked(name)}
        return {one.peer_id: one.application for one in self._waiting.values()}

    def _is_revoked(self, name: str) -> bool:
        return name in self.revoked or name.partition("_")[0] in self.revoked


class LobbyPort(ListenerThread):
    """Listens at the training's port, in a thread, while the block lasts. Entering it raises OSError.

    Args:
        training: of this machine.
        host: to bind.
        signed: the notice with which it answers at first.
        charters: those that the host knows.
        clock: times the guests' applications, which expire after `ABSENT_S`.
    """

    def __init__(
        self, training: Training, host: str, signed: bytes, charters: Sequence[Charter] = (), clock: Clock = CLOCK
    ) -> None:
        super().__init__("lobby")
        self._clock = clock
        self._entry = 0
        """The number of the log entry with the notice that names the run's founders; 0 if there is none."""
        self._entries: dict[str, int] = {}
        """How far the log of each guest has come."""
        self._wishes: dict[str, tuple[str, ...]] = {}
        """The checkpoints that each guest needs. Guests reach each other only through this machine's disk."""
        self._charters = charters
        self._training = training
        self._host = host
        self._signed = signed
        self._is_founded = False
        self._identity = training.identity()
        self._lobby = Lobby(RunCrypto(self._identity, training.run_id))
        self._lock = threading.Lock()
        self._news: dict[str, life.Event] = {}
        """The newest event of each peer, so that no peer can fill the host's memory."""
        self._present: Present | None = None
        self._transport: TcpTransport | None = None

    async def _listen(self) -> None:
        training = self._training
        receiver = Receiver(lambda event: log.info("%s", event.sentence))
        transport = self._transport = TcpTransport(
            self._identity, training.run_id, MessageRegistry(), receiver, PROFILES["wan"], gossip=receiver.gossip
        )
        transport.gossip.notice = self.answer
        await transport.listen(self._host, training.port)
        for relay in training.relays:
            transport.listen_at_relay(relay)

    async def _stop_listening(self) -> None:
        if self._transport is not None:
            await self._transport.close()

    def answer(self, peer_id: str, request: bytes) -> bytes:
        """Return what an authenticated member gets for a request."""
        if request.startswith(MAIL):
            return self._mail(peer_id, request)
        with self._lock:
            if request.startswith(CORRECTION):
                if (event := read_correction(request, self._identity.ca_path.read_bytes(), self._charters)) is not None:
                    self._news[peer_id] = event
            elif request and (why := self._lobby.report(self._clock.monotonic(), peer_id, request)):
                return REFUSED + why.encode()
            elif request and self._is_founded and not self._entry:
                self._news[peer_id] = life.Told(peer_id)
            return b"\n" + self._signed

    def _mail(self, peer_id: str, request: bytes) -> bytes:
        folder = self._training.folder
        with contextlib.suppress(ValueError), self._lock:
            call = read_call(request)
            if peer_id in self._entries or len(self._entries) < MAX_WAITING:
                self._entries[peer_id] = call.entry
                self._wishes[peer_id] = call.wishes[:1] if call.is_whole else self._wishes.get(peer_id, ())
        passed_on = [one for wishes in list(self._wishes.values()) for one in wishes]
        return PostOffice(mail_folder(folder), removed_machines(folder)).answer(peer_id, request, passed_on)

    def publish(self, signed: bytes, *, is_founded: bool, entry: int = 0) -> None:
        """Answer with this notice from now on. If log entry `entry` has it, `Told` reports each guest that has that."""
        with self._lock:
            self._entry = entry
            self._signed = signed
            self._is_founded = is_founded

    def events(self, revoked: Collection[str]) -> list[life.Event]:
        """Return what has happened since the last call. The names that are `revoked` are refused from now on."""
        with self._lock:
            events = list(self._news.values())
            events += [life.Told(peer) for peer, entry in self._entries.items() if 0 < self._entry <= entry]
            self._news.clear()
            self._lobby.revoked = revoked
            present = self._lobby.present(self._clock.monotonic())
        if present != self._present:
            self._present = present
            events.append(life.Arrivals(present))
        return events


def read_correction(
    request: bytes, authority: bytes, charters: Sequence[Charter] = (), peer_id: str = ""
) -> life.Corrected | None:
    """Return the event of a member's `Correction`; None unless the host has signed its notice."""
    try:
        correction = Correction.parse(request)
        signed = correction.signed.encode()
        notice = Notice.parse(signed, authority, charters)
        failure = "".join(filter(str.isprintable, correction.failure[:MAX_FAILURE]))
        return life.Corrected(notice, signed, correction.has_decided, failure, peer_id)
    except ValueError as error:
        log.warning("A member has shown a notice that cannot be used: %s", error)
        return None


def left_corrections(folder: Path, authority: bytes, charters: Sequence[Charter] = ()) -> list[life.Corrected]:
    """Read and delete the `Correction` files that the host's participant has saved for members. Raises OSError."""
    events = []
    for path in (folder / CORRECTIONS).glob("[0-9a-f]*"):
        events.append(read_correction(path.read_bytes(), authority, charters, path.name))
        path.unlink()
    return list(filter(None, events))


def heard_members(folder: Path) -> list[life.Heard]:
    """Read and delete the marker files of the members who have contacted the host's participant. Raises OSError."""
    paths = list((folder / HEARD).glob("[0-9a-f]*"))
    for path in paths:
        path.unlink()
    return [life.Heard(frozenset(path.name for path in paths))] if paths else []
