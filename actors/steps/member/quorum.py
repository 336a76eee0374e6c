"""Reports when no quorum can be reached, and lets the run's owner remove voters that are lost for good.

Without a quorum nothing can be decided, not even a smaller view. So the owner, or the driver, signs a `RemoveVoters`.
Each voter follows it only if it can itself reach neither a quorum nor those voters. The remaining voters then form the
quorum, and decide a view without the lost ones.

A removal has one of two sources. The owner's is refused, with a message, while it is needless. That of a driver which
supervises the run (`setup.is_supervised`) may arrive before this voter has noticed the loss, so it is kept and retried.
"""

from __future__ import annotations

from actors.run_events.leadership import QuorumLost, QuorumRegained, RemovalRefused, VotersRemoved
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.proof import named
from actors.steps.member.tie_break import has_guests
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_timer
from actors.steps.shared.step_state import StepContext


class Quorum(Part):
    """Watches the voters of the committed view.

    Args:
        context: shared state.
    """

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.why_missing = ""
        """Why no quorum can be reached; empty while one can."""
        self._early_removal: RemoveVoters | None = None
        """A driver's removal that has come before this voter noticed the loss. It is retried within this slot."""

    def review(self) -> None:
        """Report when the quorum is lost, for another reason than before, or reached again."""
        context = self._context
        why = context.why_no_quorum() if context.paxos.is_admitted and not context.has_quorum else ""
        if why != self.why_missing and context.view.number > 0:
            self.why_missing = why
            if why:
                if not context.paxos.is_voter:  # it may be the last one that knows the newest decision
                    context.paxos.unsaved = True
                context.notify(QuorumLost(context.me.name, why))
            else:
                context.notify(QuorumRegained(context.me.name))

    def remove_voters(self, message: RemoveVoters) -> bool:
        """Remove lost voters, so that the others form a quorum; returns whether the view has changed."""
        context = self._context
        view = self._context.view
        removed = named(view, message)
        is_outdated = message.view_number != view.number and self._needs_new_removal
        if context.finished or view.number <= 0 or removed <= view.removed or is_outdated:
            context.ignore("a removal of voters for another view, or one that is known")
            return False
        if not context.proofs.owner_signed(message):
            context.notify(RemovalRefused("the run's owner has not signed it"))
            return False
        if why := self._why_needless(removed):
            if context.setup.is_supervised:
                self._early_removal = message
            else:
                context.notify(RemovalRefused(why))
            return False
        context.paxos.remove_voters(view.removed | removed)
        context.proofs.removals += (message,)
        names = tuple(context.name(peer) for peer in sorted(removed) if not view.is_outside_committee(peer))
        context.notify(VotersRemoved(names, context.view.voters))
        context.send_voters(message)  # other members learn of it from the next leader's mandate
        self._repeat_later()
        return True

    def _why_needless(self, removed: frozenset[str]) -> str:
        """Return why these voters need not be removed; empty if they must be."""
        context = self._context
        if context.has_quorum:
            return "a quorum can be reached"
        answering = sorted(removed - context.lost_votes().keys())
        here = [context.name(peer) for peer in answering if context.view.has_vote(peer)]
        return f"{', '.join(here)} can be reached" if here else ""

    @property
    def _needs_new_removal(self) -> bool:
        """Whether a removal counts only for the view that it names: in a supervised run that has guests.

        A driver's removal may rely on Ray's head to prevent a fork (`tie_break.py`), and guests never ask the head.
        """
        return self._context.setup.is_supervised and has_guests(self._context)

    def _repeat_later(self) -> None:
        context = self._context
        if context.view.removed:
            context.timeouts.after(context.now, ("removal",), context.setup.min_timeout_s, "")

    @on_timer("removal")
    def repeat(self, timer: str, text: str) -> None:
        """Send the removals again, since voters refuse one until they have noticed all the losses that it names."""
        if self._context.view.removed:
            for removal in self._context.proofs.removals:
                self._context.send_voters(removal)
        self._repeat_later()

    def decided(self, change: DecisionChange) -> None:
        """Keep voters removed until a decision takes them out of the view, or a quorum can be reached with them."""
        context = self._context
        view = self._context.view
        before = change.view_before
        self._early_removal = None
        stay = {peer for peer in before.removed if view.member(peer) and view.member(peer) == before.member(peer)}
        if not context.has_quorum and (view.number == before.number or not self._needs_new_removal):
            context.paxos.remove_voters(frozenset(stay))
        if not context.view.removed:
            context.proofs.removals = ()

    def slot_begun(self) -> None:
        """Review the quorum, since the view may have changed."""
        self.review()
        self._repeat_later()

    def peer_lost(self, peer: str) -> None:
        """Review the quorum, which may now lack the lost peer's vote."""
        self.review()
        if self._early_removal is not None:
            self._context.send(self._context.me.peer_id, self._early_removal)
            self._early_removal = None

    def vote_resumed(self) -> None:
        """Review the quorum, which a resumed vote may complete."""
        self.review()

    def peer_up(self, peer: str) -> None:
        """Send a peer that is back any removal of voters that it may have missed, and review the quorum."""
        if self._context.view.removed:
            for removal in self._context.proofs.removals:
                self._context.greet(peer, removal)
        self.review()
