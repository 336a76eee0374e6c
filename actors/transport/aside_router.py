"""Carries short messages of the transport itself to any member: over its link, or in an envelope through relays."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from actors.transport.connections.messages import LINK_MESSAGES, Aside, Envelope, LinkGossip
from actors.transport.connections.refusals import Refusals
from actors.transport.link_table import LinkTable
from actors.transport.overlay.envelopes import Envelopes
from actors.transport.wire.errors import WireError
from actors.transport.wire.values import Peer


@dataclass(eq=False, repr=False)
class AsideRouter:
    """Best effort: senders repeat what matters."""

    table: LinkTable
    """Members and links."""
    envelopes: Envelopes
    """Signs and checks."""
    dial: Callable[[Peer, Envelope], None]
    """Sends an envelope to a member with an address, without a link."""
    deliver: Callable[[Peer, Aside], None]
    """Takes a message for this participant, with its sender."""
    refusals: Refusals
    """Counts what is refused."""

    def __post_init__(self) -> None:
        self._random = random.Random()

    def tell(self, peer_id: str, message: Aside) -> bool:
        """Send a message to a member; return whether there is a way to it."""
        if self.table.is_linked(peer_id):
            self.table.links[peer_id].tell(message)
            return True
        return self.table.is_large and self._pass_on(self.envelopes.seal(peer_id, message))

    def tell_gossip(self, peer_id: str, data: bytes, *, has_address: bool) -> bool:
        """Send gossip to a member, unless a connection to its address is the better way; return whether it was sent."""
        if has_address and (not self.table.is_large or self.table.own_id in self.table.overlay.public):
            return False
        if has_address and not self.table.overlay.answering_relays(self.table.own_id, self.table.quiet_s):
            return False  # others may not know this participant, and then take no envelope from it
        return self.tell(peer_id, LinkGossip(data))

    def on_envelope(self, source: str, envelope: Envelope) -> None:
        """Open an envelope that `source` has passed on, or pass it on."""
        sender = self.table.links.get(envelope.sender)
        if sender is None or source not in self.table.links:
            return
        try:
            self.envelopes.check(envelope)
            source = envelope.sender
            if not self.envelopes.admits(envelope, asyncio.get_running_loop().time()):
                return
            if envelope.to != self.table.own_id:
                self._pass_on(envelope)
            elif isinstance(message := LINK_MESSAGES.decode(envelope.content), Aside):
                self.deliver(sender.peer, message)
        except WireError as error:
            self.refusals.count(error.reason, f"an envelope from {source[:8]}: {error.detail}", source)

    def _pass_on(self, envelope: Envelope) -> bool:
        table = self.table
        if envelope.to not in table.links or not envelope.hops_left:
            return False
        hops = table.overlay.next_hops(table.own_id, envelope.to, table.quiet_s, self._random)
        envelope = replace(envelope, hops_left=envelope.hops_left - 1)
        for link in (table.links[hop] for hop in hops):
            if link.up:
                link.tell(envelope)
            else:
                self.dial(link.peer, envelope)
        return bool(hops)
