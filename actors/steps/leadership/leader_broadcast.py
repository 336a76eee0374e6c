"""What a leader sends to all members: numbered orders, each of which replaces the one before, and heartbeats."""

from __future__ import annotations

from dataclasses import replace

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import Heartbeat, Plan, StartAveraging
from actors.steps.consensus.messages import Accept, Decided, Prepare
from actors.steps.core.step_state import StepContext
from actors.steps.schema.signed_sum import SignedSum

MAX_ORDERS = 1 << 32
"""Of one process in one slot."""


class LeaderBroadcast:
    """The orders of one leader in one slot."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._first = context.process.restart_count * MAX_ORDERS
        """All orders have higher numbers, as an earlier process of this generation may have used the same ballot."""
        self.number = self._first
        """Number of the last order."""
        self.order: Plan | StartAveraging | Accept | Prepare | None = None
        self.averages: dict[str, SignedSum] = {}
        """If voters may lie: what the holders of the proposed commit have signed."""

    def next(self) -> int:
        """Return the number of the next order."""
        self.number += 1
        return self.number

    def send_order(self, order: Plan | StartAveraging | Accept | Prepare) -> None:
        """Send an order to all members."""
        self.order = order
        self._context.send_members(order)

    def ask_for_votes(self, decision: Decision) -> None:
        """Propose a decision to all members, or what may have been decided before. If voters may lie, it is signed."""
        context = self._context
        order = context.paxos.propose(decision)
        if context.view.tolerated:
            signed = context.proofs.propose(order.slot, order.ballot, order.decision)
            order = replace(order, signed=signed, averages={} if order.endorsement else self.averages)
        self.send_order(order)

    def resend(self, peer: str) -> None:
        """Send the last order again to a member that has missed it."""
        if isinstance(self.order, Plan | StartAveraging):
            self._context.send(peer, self.order)

    def welcome(self, peer: str) -> None:
        """Send the last order to a member that can be reached again."""
        if self.order is not None and self._context.view.member(peer) is not None:
            self._context.send(peer, self.order)

    def repeat(self) -> bool:
        """Repeat `Prepare` or `Accept`, which need answers; returns whether the last order was one of them."""
        if not isinstance(self.order, Prepare | Accept):
            return False
        self._context.send_members(self.order)
        return True

    def heartbeat(self, *, wants_reports: bool, steps_down: bool) -> None:
        """Send a heartbeat with the number of the last order."""
        paxos = self._context.paxos
        number = self.number if self.number > self._first else 0
        self._context.send_members(Heartbeat(paxos.slot, paxos.promised, number, wants_reports, steps_down))

    def announce(self, decided: Decided) -> None:
        """Send a decision to all members, and to those that it adds."""
        context = self._context
        peers = {
            member.peer_id for member in (*context.view.members, *decided.decision.members)
        } & context.peers.reachable
        for peer in sorted(peers - {context.me.peer_id}):
            context.send(peer, decided)
