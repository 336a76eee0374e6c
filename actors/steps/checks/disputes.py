"""Telling the owner of differences that convict nobody, as in a stage of two replicas."""

from __future__ import annotations

from actors.run_events.checks import PartDisputed, RoundDisputed, WorkDisputed
from actors.steps.checks.messages import Dispute
from actors.steps.core.hooks import DecisionChange
from actors.steps.core.part import Part, on_message

REMINDER_STEPS = 100
"""A dispute about one member is told once in this many steps."""
MAX_NAMED = 8


class Disputes(Part):
    """Passes disputes to other members, as the owner does not see the events of a guest. Writes `context.disputes`."""

    def decided(self, change: DecisionChange) -> None:
        """Forget disputes about those that are gone, or convicted."""
        context = self._context
        for peer in [peer for peer in context.disputes if context.view.member(peer) is None]:
            del context.disputes[peer]

    def report(self, peer: str, others: tuple[str, ...], *, of_parts: bool = False, in_round: bool = False) -> None:
        """This participant has seen that a member and others of its stage disagree."""
        context = self._context
        if self._is_news(peer) and peer not in context.evidence:
            dispute = Dispute(peer, others[:MAX_NAMED], of_parts, in_round)
            self.disputed(context.me.peer_id, dispute)
            (context.send_voters if len(context.view.members) > context.setup.max_links else context.send_members)(
                dispute
            )

    def _is_news(self, peer: str) -> bool:
        known = self._context.disputes.get(peer)
        return known is None or not known[0] <= self._context.step < known[0] + REMINDER_STEPS

    @on_message(Dispute)
    def disputed(self, sender: str, message: Dispute) -> None:
        """Nothing proves what the sender says, so the event names it."""
        context = self._context
        others = message.others[:MAX_NAMED]
        if all(context.view.member(one) for one in (message.peer, *others)) and self._is_news(message.peer):
            context.disputes[message.peer] = (context.step, others)
            kind = PartDisputed if message.of_parts else RoundDisputed if message.in_round else WorkDisputed
            names = tuple(map(context.name, others))
            context.notify(kind(context.step, context.name(message.peer), names, context.name(sender)))
