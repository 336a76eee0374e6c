"""Carries short messages of the transport itself to any member: over its link, or in an envelope through relays."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace

from actors.transport.connections.messages import LINK_MESSAGES, Aside, Envelope, LinkGossip
from actors.transport.connections.refusals import Refusals
from actors.transport.link_table import LinkTable
from actors.transport.overlay.envelopes import Envelopes
from actors.transport.wire.errors import WireError
from actors.transport.wire.values import Peer


class AsideRouter:
    """Best effort: senders repeat what matters.

    Args:
        table: members and links.
        envelopes: signs and checks.
        dial: sends an envelope to a member with an address, without a link.
        deliver: takes a message for this participant, with its sender.
        refusals: counts what is refused.
    """

    def __init__(
        self,
        table: LinkTable,
        envelopes: Envelopes,
        dial: Callable[[Peer, Envelope], None],
        deliver: Callable[[Peer, Aside], None],
        refusals: Refusals,
    ) -> None:
        self.envelopes = envelopes
        self._table, self._dial, self._deliver, self._refusals = table, dial, deliver, refusals
        self._random = random.Random()

    def tell(self, peer_id: str, message: Aside) -> bool:
        """Send a message to a member; return whether there is a way to it."""
        if self._table.is_linked(peer_id):
            self._table.links[peer_id].tell(message)
            return True
        return self._table.is_large and self._pass_on(self.envelopes.seal(peer_id, message))

    def tell_gossip(self, peer_id: str, data: bytes, *, has_address: bool) -> bool:
        """Send gossip to a member, unless a connection to its address is the better way; return whether it was sent."""
        if has_address and (not self._table.is_large or self._table.own_id in self._table.overlay.public):
            return False
        if has_address and not self._table.overlay.answering_relays(self._table.own_id, self._table.quiet_s):
            return False  # others may not know this participant, and then take no envelope from it
        return self.tell(peer_id, LinkGossip(data))

    def on_envelope(self, source: str, envelope: Envelope) -> None:
        """Open an envelope that `source` has passed on, or pass it on."""
        sender = self._table.links.get(envelope.sender)
        if sender is None or source not in self._table.links:
            return
        try:
            self.envelopes.check(envelope)
            source = envelope.sender
            if not self.envelopes.admits(envelope, asyncio.get_running_loop().time()):
                return
            if envelope.to != self._table.own_id:
                self._pass_on(envelope)
            elif isinstance(message := LINK_MESSAGES.decode(envelope.content), Aside):
                self._deliver(sender.peer, message)
        except WireError as error:
            self._refusals.count(error.reason, f"an envelope from {source[:8]}: {error.detail}", source)

    def _pass_on(self, envelope: Envelope) -> bool:
        table = self._table
        if envelope.to not in table.links or not envelope.hops_left:
            return False
        hops = table.overlay.next_hops(table.own_id, envelope.to, table.quiet_s, self._random)
        envelope = replace(envelope, hops_left=envelope.hops_left - 1)
        for link in (table.links[hop] for hop in hops):
            if link.up:
                link.tell(envelope)
            else:
                self._dial(link.peer, envelope)
        return bool(hops)
