"""Keeps the messages with decisions small in a large run, by leaving out what receivers already have.

A decision has two large parts: its *roster* (the members and their assignments) and a commit's *details*. A *head*, or
*thin* decision, names them by their hashes, and may carry the change from the previous roster. `ThinMessages` thins
outgoing decisions and makes incoming ones *whole* before any other part sees them, so no part acts on a decision whose
roster it lacks. `RosterTransfer` fetches unknown rosters, and `DetailsTransfer` the details.

For example, a member that knows the roster A of slot 7 gets the commit of slot 8 as a head with the hash of A. If slot
9 admits a newcomer, its head has the hash of the new roster B, and the change from A to B.
"""

from __future__ import annotations

from dataclasses import replace

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.details import DetailsReader
from actors.steps.consensus.message_size import MAX_BYTES
from actors.steps.consensus.messages import Accept, Decided, DecisionRequest, Promise
from actors.steps.consensus.proof import MAX_RECENT, MAX_VIEW_CHANGES, ProvenDecision
from actors.steps.consensus.roster import Roster
from actors.steps.consensus.thin_decisions import RosterUnknownError, restored, roster_for, thinned
from actors.steps.member.roster_transfer import RosterTransfer
from actors.steps.shared.effects import Effect, Send
from actors.steps.shared.step_state import StepContext

CHANGE_BYTES = MAX_BYTES // 2
"""The most bytes of all changes of rosters in one message. Where one does not fit, the receiver fetches the roster."""
Carrier = Accept | Decided | Promise
CARRIERS = frozenset((Accept, Decided, Promise))
"""Messages with decisions."""


class ThinMessages:
    """Thins the decisions in outgoing messages, and makes those in incoming messages whole.

    Args:
        context: shared state.
        rosters: knows the rosters, or fetches them.
    """

    def __init__(self, context: StepContext, rosters: RosterTransfer) -> None:
        self._context = context
        self.rosters = rosters

    # Sending

    def thin(self, effects: list[Effect]) -> None:
        """Replace the decisions in outgoing messages by heads. A message to several peers is converted once."""
        whole = None
        thin = None
        for place, effect in enumerate(effects):
            if type(effect) is Send and type(effect.message) in CARRIERS:
                if effect.message is not whole:
                    whole = effect.message
                    thin = self._thinned(effect.message)  # type: ignore[arg-type]
                if thin is not whole:
                    effects[place] = Send(effect.to, thin)

    def _thinned(self, message: Carrier) -> Carrier:
        few = self._context.setup.few
        decisions = _decisions(message)
        if isinstance(message, Accept):
            self.rosters.proposed = message.decision
        if all(decision.travels_whole(few) for decision in decisions):
            return message
        heads = []
        bytes_left = CHANGE_BYTES
        base = self.rosters.before(decisions[0].slot)
        for decision in decisions:
            change = None
            if base is not None and base.digest != decision.roster.digest:
                change = decision.roster.change_from(base)
            if change is not None:
                bytes_left -= change.weight
                if bytes_left < 0:
                    change = None
            # Voters need the details to check a proposal. Only the announcement in a large run leaves them out.
            details = not isinstance(message, Decided) or len(decision.members) <= few
            heads.append(decision if decision.travels_whole(few) else thinned(decision, change, details=details))
            base = decision.roster
        return _with_decisions(message, heads)

    # Receiving

    def whole(self, peer: str, message: Carrier) -> Carrier | None:
        """Return a message with whole decisions; None if it is of no use, or waits for a roster."""
        context = self._context
        heads = _decisions(message)
        if any(decision.thin is not None for decision in heads):
            restored_message = self._restored(peer, message, heads)
            if restored_message is None:
                return None
            message = restored_message
        else:
            for decision in heads[-1:]:
                decision.follow(context.decision)
        if not isinstance(message, Decided) and not all(decision.has_details for decision in _decisions(message)):
            context.ignore("a proposal without its details")
            return None
        if isinstance(message, Accept):
            self.rosters.proposed = message.decision
        return message

    def _restored(self, peer: str, message: Carrier, heads: list[Decision]) -> Carrier | None:
        """Return a message with its heads made whole. If a roster is unknown, ask for it and return None."""
        context = self._context
        known = self._context.decision
        if isinstance(message, Decided) and message.decision.slot <= known.slot:  # it only says how far its sender is
            return context.decided if message.decision.slot == known.slot else None
        try:
            return _with_decisions(message, self._follow(heads, signed=isinstance(message, Decided)))
        except RosterUnknownError as lacking:
            if isinstance(message, Decided) and message.earlier is None:
                context.send(peer, DecisionRequest(known.slot))  # the answer has the changes that were missed
            else:
                self.rosters.fetch(peer, message, lacking.digest, lacking.nbytes)
        except ValueError:
            context.ignore("a decision whose parts do not fit its head")
        return None

    def _follow(self, heads: list[Decision], *, signed: bool) -> list[Decision]:
        """Return the decisions of one message, of which each may change the roster of the one before."""
        if len(heads) > MAX_VIEW_CHANGES + MAX_RECENT + 1:
            raise ValueError("more decisions than anyone keeps")
        decisions: list[Decision] = []
        reader = DetailsReader()
        proposed = self.rosters.proposed

        def known(digest: bytes) -> Roster | None:
            return (
                decisions[-1].roster
                if decisions and decisions[-1].roster.digest == digest
                else self.rosters.known(digest)
            )

        for head in heads:
            if head.thin is None:
                decisions.append(head)
            elif proposed is not None and proposed.slot == head.slot and proposed.digest == head.digest:
                decisions.append(proposed)
            else:
                decisions.append(restored(head, roster_for(head, known), reader, check=not signed))
        return decisions


def _decisions(message: Carrier) -> list[Decision]:
    """Return the decisions in a message, the newest last."""
    if isinstance(message, Promise):
        return [message.accepted.decision] if message.accepted is not None else []
    if isinstance(message, Decided) and message.earlier:
        return [*(proven.decision for proven in message.earlier), message.decision]
    return [message.decision]


def _with_decisions(message: Carrier, decisions: list[Decision]) -> Carrier:
    if isinstance(message, Promise):
        assert message.accepted is not None
        return replace(message, accepted=replace(message.accepted, decision=decisions[-1]))
    if isinstance(message, Decided) and message.earlier:
        pairs = zip(decisions, message.earlier, strict=False)
        earlier = tuple(ProvenDecision(decision, proven.proof) for decision, proven in pairs)
        return replace(message, decision=decisions[-1], earlier=earlier)
    return replace(message, decision=decisions[-1])
