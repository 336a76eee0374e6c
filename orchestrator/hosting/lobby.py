"""The host's port before its participant starts: machines with a ticket report there, and get the newest notice."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace

from actors.messaging.receiver import Receiver
from actors.transport.connections.profile import PROFILES
from actors.transport.security.credentials import RunCrypto
from actors.transport.tcp import TcpTransport
from actors.transport.wire.schema import MessageRegistry
from checkpoint.format.names import WRITER_NAME
from checkpoint.sealing.keys import PublicKey
from orchestrator.hosting.notice import Application, Notice, store_notice
from orchestrator.hosting.training import Training
from orchestrator.planning.offers import Shortfall

log = logging.getLogger("tessera.hosting")
ABSENT_S = 10.0
"""A machine that has not reported for this long has gone, and the run does not begin with it."""
LOOK_S = 0.2
MAX_WAITING = 256
REFUSED = b"refused\n"
"""Begins an answer that has a reason in place of a notice."""

Present = Mapping[str, Application]
"""The machines that wait, by peer id, in the order in which they came."""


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
        """By the name of the ticket."""
        self.revoked: Collection[str] = ()
        """Names of tickets and delegates that the host has taken back."""

    def report(self, now: float, peer_id: str, request: bytes) -> str:
        """Take the application of an authenticated peer. Return why it is refused, or else an empty text."""
        try:
            application = Application.parse(request)
            credential, trustee = bytes.fromhex(application.credential), PublicKey.parse(application.trustee)
        except ValueError:
            return "it cannot read what this machine reports. Install the host's version of Tessera"
        crypto = self._crypto
        name, ticket = crypto.certified_name(credential) or "", crypto.ticket(credential)
        if not (crypto.certified(peer_id, credential) and ticket and WRITER_NAME.fullmatch(name)):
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


async def gather(
    training: Training,
    host: str,
    draft: Notice,
    decide: Callable[[Present], Notice | Shortfall],
    show: Callable[[Present, Shortfall | None], None],
) -> Notice:
    """Listen at the training's port until the run can start. Store its notice, tell the founders, and return it.

    Args:
        training: of this machine.
        host: to bind.
        draft: the notice for those who wait.
        decide: returns the notice with founders, or what is missing. It is called in a thread, after each change.
        show: displays who waits and what is missing. It ends the wait by raising an error.

    Raises OSError, and the errors of `decide`.
    """
    identity, owner = training.identity(), training.owner()
    lobby, signed, told = Lobby(RunCrypto(identity, training.run_id)), draft.signed(owner), set[str]()
    store_notice(training.folder, signed)

    def answer(peer_id: str, request: bytes) -> bytes:
        if request and (why := lobby.report(time.monotonic(), peer_id, request)):
            return REFUSED + why.encode()
        if request:
            told.add(peer_id)
        return b"\n" + signed

    receiver = Receiver(lambda event: log.info("%s", event.sentence))
    transport = TcpTransport(
        identity, training.run_id, MessageRegistry(), receiver, PROFILES["wan"], gossip=receiver.gossip
    )
    transport.gossip.notice = answer
    try:
        await transport.listen(host, training.port)
        if training.is_relayed:
            transport.listen_at_relay(training.address)
        present: Present = {}
        outcome = await asyncio.to_thread(decide, present)
        while isinstance(outcome, Shortfall):
            if outcome.sentence != draft.missing:
                draft = replace(draft, missing=outcome.sentence)
                signed = draft.signed(owner)
            show(present, outcome)
            await asyncio.sleep(LOOK_S)
            lobby.revoked = training.revoked()
            if (now_present := lobby.present(time.monotonic())) != present:
                present = now_present
                outcome = await asyncio.to_thread(decide, present)
        store_notice(training.folder, outcome.signed(owner))
        signed, told = outcome.signed(owner), {identity.peer_id}
        show(present, None)
        for _ in range(round(ABSENT_S / LOOK_S)):  # whoever misses it gets it from the host's participant
            await asyncio.sleep(LOOK_S)
            if told >= {one.peer_id for one in outcome.founders}:
                break
        return outcome
    finally:
        await transport.close()
