"""Whether a quorum can be reached, and removal of permanently lost voters by the run's owner."""

from __future__ import annotations

from actors.run_events.leadership import QuorumLost, QuorumRegained, RemovalRefused, VotersRemoved
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.proof import named
from actors.steps.core.hooks import DecisionChange
from actors.steps.core.part import Part, on_timer
from actors.steps.core.step_state import StepContext


class Quorum(Part):
    """Watches the voters of the committed view.

    Args:
        context: shared state.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.why_missing = ""
        """Why no quorum can be reached; empty while one can."""

    def review(self) -> None:
        """Report when the quorum is lost, for another reason than before, or reached again."""
        context = self._context
        without = context.why_no_quorum() if context.paxos.is_admitted and not context.has_quorum else ""
        if without != self.why_missing and context.view.number > 0:
            self.why_missing = without
            if without:
                if not context.paxos.is_voter:  # it may be the last one that knows the newest decision
                    context.paxos.unsaved = True
                context.notify(QuorumLost(context.me.name, without))
            else:
                context.notify(QuorumRegained(context.me.name))

    def remove_voters(self, message: RemoveVoters) -> bool:
        """Remove lost voters, so that the others form a quorum; returns whether the view has changed."""
        context = self._context
        view = self._context.view
        removed = named(view, message)
        if context.finished or view.number <= 0 or removed <= view.removed:
            context.ignore("a removal of voters for another view, or one that is known")
            return False
        if not context.proofs.owner_signed(message):
            context.notify(RemovalRefused("the run's owner has not signed it"))
            return False
        if context.has_quorum:
            context.notify(RemovalRefused("a quorum can be reached"))
            return False
        lost = context.lost_votes()
        if here := [context.name(peer) for peer in sorted(removed - lost.keys()) if view.has_vote(peer)]:
            context.notify(RemovalRefused(f"{', '.join(here)} can be reached"))
            return False
        context.paxos.remove_voters(view.removed | removed)
        context.proofs.removals += (message,)
        names = tuple(context.name(peer) for peer in sorted(removed) if not view.is_outside_committee(peer))
        context.notify(VotersRemoved(names, context.view.voters))
        context.send_voters(message)  # other members learn of it from the next leader's mandate
        self._repeat_later()
        return True

    def _repeat_later(self) -> None:
        context = self._context
        if context.view.removed:
            context.timeouts.after(context.now, ("removal",), context.setup.min_timeout_s, "")

    @on_timer("removal")
    def repeat(self, timer: str, text: str) -> None:
        """Voters refuse a removal until they have noticed all that it names as lost."""
        for removal in self._context.proofs.removals if self._context.view.removed else ():
            self._context.send_voters(removal)
        self._repeat_later()

    def decided(self, change: DecisionChange) -> None:
        """Voters stay removed until a decision takes them out of the view, or a quorum can be reached with them."""
        context = self._context
        view = self._context.view
        before = change.view_before
        stay = {peer for peer in before.removed if view.member(peer) and view.member(peer) == before.member(peer)}
        if not context.has_quorum:
            context.paxos.remove_voters(frozenset(stay))
        if not context.view.removed:
            context.proofs.removals = ()

    def slot_begun(self) -> None:
        """Another view may have a quorum, or not."""
        self.review()
        self._repeat_later()

    def peer_lost(self, peer: str) -> None:
        """Its vote may be missing."""
        self.review()

    def vote_resumed(self) -> None:
        """There may be a quorum with it."""
        self.review()

    def peer_up(self, peer: str) -> None:
        """It may have missed the removal."""
        for removal in self._context.proofs.removals if self._context.view.removed else ():
            self._context.greet(peer, removal)
        self.review()
