"""Lets Ray's head break the tie between the sides of a run, so that any survivors can go on without a fork.

The driver removes voters that have gone silent, however many. Those may only be cut off, and still be a quorum of the
whole view. So both sides can get a decision accepted for the same slot, and at most one of them may be announced:

- A decision that *every* member has accepted is announced at once. Whoever remains finds it in Paxos's first phase, and
  proposes it again. That is the usual case, so the head has no part in an undisturbed step.
- Any other is first stored at the head, which keeps the first decision that it gets for a slot. A leader that comes
  second takes that one in place of its own.

Hence nothing that was committed is lost while one member lives. A committee is never all members, so each of its
decisions is stored. The idea is that of Vertical Paxos (Lamport, Malkhi and Zhou, 2009).

This applies only to a run that a driver supervises (`setup.is_supervised`), and that has no guests. In any other run,
each decision is announced as soon as a quorum has accepted it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from actors.steps.consensus.messages import Decided
from actors.steps.shared.effects import StoreDecision
from actors.steps.shared.events import DecisionStored
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_event, on_timer
from actors.steps.shared.step_state import StepContext

LAST_VOTES_S = 0.02
"""How long a leader with a quorum waits for the other votes before it asks the head. With less, it asks in more steps
than it has to; with more, a voter with a slow disk delays each step."""


def has_guests(context: StepContext) -> bool:
    """Whether a member of the view has come with a ticket. It cannot reach the head, and may lead."""
    return not context.view.peers.isdisjoint(context.decision.tickets.values())


class TieBreak(Part):
    """Holds back what this leader's quorum has accepted, until no other side can decide the slot differently.

    Args:
        context: shared state.
        announce: called with the decision that counts, which need not be this leader's.
    """

    def __init__(self, context: StepContext, announce: Callable[[Decided], None]) -> None:
        super().__init__(context)
        self._announce = announce
        self._accepted: Decided | None = None
        """What a quorum has accepted in this slot."""
        self._has_asked = False

    def accepted(self, decided: Decided, voters: Collection[str]) -> None:
        """Announce what a quorum has accepted, or store it at the head first. Call it again with each further vote."""
        context = self._context
        missing = context.view.peers.difference(voters)
        # View 0 needs all its voters, and has no removals.
        if not context.setup.is_supervised or not missing or context.view.number == 0 or has_guests(context):
            self._announce(decided)
            return
        is_first = self._accepted is None
        self._accepted = decided
        if not all(context.view.has_vote(peer) and peer in context.peers.reachable for peer in missing):
            self._ask_head()
        elif is_first:
            context.timeouts.after(context.now, ("last votes",), LAST_VOTES_S, "")

    @on_timer("last votes")
    def votes_overdue(self, timer: str, text: str) -> None:
        """Ask the head, since a voter is slow, or lost without anybody knowing yet."""
        self._ask_head()

    def _ask_head(self) -> None:
        if self._accepted is not None and not self._has_asked:
            self._has_asked = True
            self._context.out.append(StoreDecision(self._accepted.proven))

    @on_event(DecisionStored)
    def stored(self, event: DecisionStored) -> None:
        """Announce what the head has stored, unless the last votes or another leader have decided the slot."""
        for proven in event.decisions:
            if proven.decision.slot > self._context.decision.slot:
                self._announce(Decided(proven.decision, proven.proof))

    def decided(self, change: DecisionChange) -> None:
        """Forget the proposal of the decided slot."""
        self._accepted = None
        self._has_asked = False
        self._context.timeouts.cancel(("last votes",))
