"""Keeps out participants whose invitation the run's owner has revoked, and too many keys of one ticket.

A *ticket* is an invitation with which a machine certifies a key of its own. `StatementHandler` passes each revocation
to `apply`, and asks `refuses` before it accepts another member's record.

A revocation contains the name in a certificate. It therefore also applies to unused tickets, and to all keys that were
certified with one. It spreads like any statement, and members keep it until the run ends.
"""

from __future__ import annotations

from collections.abc import Iterable

from actors.membership.failure_detector import FailureDetector
from actors.membership.state.context import MembershipContext
from actors.membership.state.events import MemberChange, Send
from actors.membership.state.messages import Gossip
from actors.membership.state.statements import MemberRecord, Revocation
from actors.run_events.membership import InvitationRevoked, RevocationRefused

MAX_REVOCATIONS = 200_000
"""The maximum number of revocations; further ones are refused. Each takes about 250 bytes in every member.

It is enough to ban every machine that an open run can remember, under its own name and under its person's.
"""
MAX_ANNOUNCED = 1000
"""Revocations beyond this number are broadcast and reported only if they remove a member, and otherwise spread by
push-pull. Without the limit, each newcomer would repeat the bans of months to everybody, in the messages that failure
detection needs."""
TOO_MANY = "too-many-revocations"
"""The reason under which revocations beyond the maximum are counted."""
MAX_CANDIDATES = 4
"""Members in the view that have come with one ticket. The run gives a stage to one of them, and tells the others why
they get none. A lower limit would hide the reason from them; a higher one would let one ticket fill the views."""


class Revocations:
    """Refuses records of members that may not take part, and removes those that are in the view.

    Args:
        context: shared state.
        detector: takes members out of the view.
    """

    def __init__(self, context: MembershipContext, detector: FailureDetector) -> None:
        self._context = context
        self._detector = detector
        self._expelled: set[str] = set()

    def expel(self, names: Iterable[str]) -> None:
        """Keep out the members that a club has removed. Each member learns of that by itself, so nothing is spread."""
        table = self._context.table
        self._expelled.update(names)
        for peer in [peer for peer in table.live if self._expelled.intersection(_revoked_by(table.records[peer]))]:
            self._detector.expel(peer)

    def apply(self, statement: Revocation) -> None:
        """Take a revocation that the run's owner has signed, and pass it on."""
        context = self._context
        name = statement.name
        if name in context.table.revoked:
            context.broadcasts.heard(_subject(name))
        elif len(context.table.revoked) >= MAX_REVOCATIONS:
            context.refused[TOO_MANY] += 1
            is_power_of_two = context.refused[TOO_MANY].bit_count() == 1
            if is_power_of_two:  # gossip repeats them, so they are reported ever more rarely
                context.report(RevocationRefused(name, MAX_REVOCATIONS))
        else:
            context.table.revoke(name, statement.wire)
            removed = [peer for peer in context.table.live if name in _revoked_by(context.table.records[peer])]
            is_own = name in _revoked_by(context.table.local)
            if removed or is_own or len(context.table.revoked) <= MAX_ANNOUNCED:
                context.broadcasts.add(_subject(name), statement.wire)
                context.report(InvitationRevoked(name))
            for peer in removed:
                context.send(peer, Gossip((statement.wire,)))
                self._detector.expel(peer)
            if is_own:
                context.changed(context.local_id, MemberChange.REVOKED)

    def refuses(self, record: MemberRecord) -> str:
        """Return why a record changes nothing; empty if its member may take part."""
        context = self._context
        table = self._context.table
        if name := next((name for name in _revoked_by(record) if name in table.revoked), ""):
            context.effects.append(Send(record.peer_id, (), Gossip((table.revoked[name],))))  # tell it to stop
            return "revoked"
        if self._expelled.intersection(_revoked_by(record)):
            return "revoked"
        # One ticket can certify any number of keys, so limit how many of them enter the view.
        if record.ticket and not table.is_live(record.peer_id):
            others = sum(table.records[peer].ticket == record.ticket for peer in table.live)
            return "ticket-crowded" if others >= MAX_CANDIDATES else ""
        return ""


def _revoked_by(record: MemberRecord) -> tuple[str, str]:
    """Return the names whose revocation removes a member: its own, and that of the delegate that made its ticket.

    A *delegate* is a person whom the owner lets make tickets. The name `ada_bob` is that of a ticket made by `ada`.
    """
    return record.name, record.name.partition("_")[0]


def _subject(name: str) -> str:
    """Key of the broadcast; no peer id has a space."""
    return f"revoked {name}"
