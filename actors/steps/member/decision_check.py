"""Decides whether a decision that a peer has sent is believed: normally, if a quorum of a known view has signed it.

`DecisionLog` asks before it takes one. A view's voters sign the change to the next view, so a participant can follow
the signatures from any view that it knows. A `Decided` message brings these changes along as `earlier`. If they do not
fit, it is `abridged`, and they are fetched in *pages*.
"""

from __future__ import annotations

from actors.run_events.leadership import DecisionRefused
from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.messages import Decided, DecisionRequest
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.shared.checkpoint_rules import is_guest
from actors.steps.shared.step_state import StepContext

ALONE_HEARTBEATS = 10
"""A participant that knows no view believes a single other one only if no second one answers within this many
heartbeats. One that knows an old view waits as long for the changes of view that it has missed."""


class DecisionCheck:
    """Checks decisions before they are taken. How it does so depends on what this participant already knows:

    - A member, or one that was away, knows a view. It follows the signed changes of view from there.
    - A guest that has just started knows no view, but its ticket names a decision (`setup.trusted_decision`), from
      which it follows the signatures. If the others have forgotten that decision, it believes what most of them say.
    - Any other newcomer, or a member whose view is too old, has nothing from which to follow signatures. It believes
      what two peers agree on, since a single peer could show it an invented run.

    While no proof can be checked, answers collect in `_heard` and the timer "newcomer" runs. When that timer expires,
    `DecisionLog` takes the decision that `most_say` returns. A contributor's answer never counts for an agreement.

    Args:
        context: shared state; its newest decision is trusted.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._heard: dict[str, Decided] = {}
        """The newest decision that each peer has sent, while none can be checked. The key is `peers.holder(peer)`, so
        all peers that have come with one ticket count once."""
        self._unproven: Decided | None = None
        """What others agree on, although they cannot show the changes of view that lead to it."""

    def believes(self, peer: str, message: Decided) -> bool:
        """Whether a decision that is newer than the known one was made by the run. May ask the peer for proofs."""
        context = self._context
        view = self._context.view
        proofs = self._context.proofs
        # A process without any view knows no voters whose signatures it could check.
        if view.number < 0:
            if context.absence.may_be_of_another_run(peer, message):
                return False
            if context.setup.trusted_decision:
                return self._follows_ticket(peer, message)
            return not message.continues and self._agreed(peer, message)
        if message.abridged:
            self.ask_for_page(peer)
        reached = proofs.follow(view, message.earlier or ())
        if proofs.proves(reached, message.proven):
            # The decision is proven. Still, wait for any decisions in between, which have the records of missed steps.
            if message.abridged:  # the pages bring them
                return False
            if self._leaves_out(message):
                context.send(peer, DecisionRequest(context.decision.slot))  # the answer brings them
                return False
            self._heard.clear()
            self._unproven = None
            context.timeouts.cancel(("newcomer",))
            return True
        # The proof has failed. If its view is known here, it is invalid. Otherwise changes of view are missing.
        is_unproven = message.proof.view_number <= reached.number
        if is_unproven and context.absence.reports_unproven_decisions:
            context.notify(DecisionRefused(context.named(peer), message.decision.slot))
        # In a club, an honest member of another of the club's runs may have sent it, so the user is not told.
        elif is_unproven:
            context.ignore("a decision that no quorum of this run has signed")
        elif message.continues:  # what others agree on counts only for their newest decisions
            context.ignore("a page that does not follow on the known view")
        elif message.earlier is None:
            context.send(peer, DecisionRequest(context.decision.slot))
        elif context.absence.may_be_of_another_run(peer, message):
            return False
        elif view.number == 0:  # view 0 is only a guess from gossip, so the real views may not follow from it
            return self._agreed(peer, message)
        elif self._agreed(peer, message):  # these peers may be new; an older member may still send a proof
            self._unproven = message
            self._wait_for_others()
        return False

    def ask_for_page(self, peer: str) -> None:
        """Ask a peer for the decisions that follow on the known one."""
        self._context.send(peer, DecisionRequest(self._context.decision.slot, view_number=self._context.view.number))

    def _leaves_out(self, message: Decided) -> bool:
        """Whether a message skips decisions that its sender may have: it answers no request, or an earlier one."""
        known = self._context.decision.slot
        shown = {proven.decision.slot for proven in message.earlier or ()}
        skips = any(slot not in shown for slot in range(known + 1, message.decision.slot))
        return skips and (message.earlier is None or any(slot <= known for slot in shown))

    def _follows_ticket(self, peer: str, message: Decided) -> bool:
        """Whether signatures lead from the decision in the ticket to this one."""
        context = self._context
        proofs = self._context.proofs
        wanted = self._context.setup.trusted_decision
        shown = [proven.decision for proven in (*(message.earlier or ()), message.proven)]
        trusted = next((decision for decision in shown if decision.reference == wanted), None)
        if trusted is not None and (
            trusted is message.decision
            or proofs.proves(proofs.follow(trusted.view, message.earlier or ()), message.proven)
        ):
            self._heard.clear()
            return True
        # No signatures lead here from the ticket's decision, whose reference begins with "SLOT:". Ask for the pages
        # from that slot on, and keep this answer in case nobody has them.
        slot = int(wanted.partition(":")[0])
        if message.abridged and shown[0].slot > slot:
            context.send(peer, DecisionRequest(slot - 1, view_number=-1))
        if not context.trust.vouches_for_decisions(peer):
            context.ignore("a decision that only a contributor vouches for")
        elif not message.continues and message.decision.slot > slot and (trusted is not None or shown[0].slot > slot):
            self._heard[context.peers.holder(peer)] = message  # the peer may have missed or forgotten a change of view
            self._wait_for_others()
        else:
            context.ignore("a decision that does not follow on that in the ticket")
        return False

    def _wait_for_others(self) -> None:
        context = self._context
        if (context.view.number < 0 or self._unproven) and not context.timeouts.is_running(("newcomer",)):
            context.timeouts.after(context.now, ("newcomer",), ALONE_HEARTBEATS * context.setup.heartbeat_s, "")

    def _agreed(self, peer: str, message: Decided) -> bool:
        """Record a peer's decision that cannot be checked, and return whether a second peer has confirmed it."""
        context = self._context
        if not context.trust.vouches_for_decisions(peer):
            context.ignore("a decision that only a contributor vouches for")
            return False
        holder = self._context.peers.holder(peer)
        self._heard[holder] = message
        # A later decision confirms only the voters of an earlier one, and not what else that says.
        others = [
            answer
            for name, answer in self._heard.items()
            if name != holder and answer.decision.slot <= message.decision.slot
        ]
        # One peer's word suffices in two cases, unless voters may lie. The run has a single stage. Or a driver
        # supervises the run: its participants trust each other, and a lost stage's newcomer may find only one of them.
        is_trusted = context.setup.is_supervised and not is_guest(context, peer)
        nothing_at_stake = (context.setup.stages == 1 or is_trusted) and not context.setup.consensus.liars
        if nothing_at_stake or any(self._confirms(other, message) for other in others):
            self._heard.clear()
            if context.view.number < 0:
                context.timeouts.cancel(("newcomer",))
            return True
        self._wait_for_others()
        return False

    def _confirms(self, earlier: Decided, later: Decided) -> bool:
        """Whether a decision follows on an earlier one, or both are the same."""
        if earlier.decision.slot == later.decision.slot:
            return earlier.decision.digest == later.decision.digest
        proofs = self._context.proofs
        return proofs.proves(proofs.follow(earlier.decision.view, later.earlier or ()), later.proven)

    def proven_before(self, view: CommittedView, message: Decided) -> list[ProvenDecision]:
        """Return the earlier decisions in a message that follow from a known view, or from the ticket."""
        proofs = self._context.proofs
        wanted = self._context.setup.trusted_decision
        before = [proven for proven in message.earlier or () if proven.decision.slot < message.decision.slot]
        if view.number >= 0:
            return list(proofs.missed(view, before))
        trusted = next((proven for proven in before if proven.decision.reference == wanted), None)
        return [] if trusted is None else [trusted, *proofs.missed(trusted.decision.view, before)]

    def most_say(self) -> Decided | None:
        """Return the newest decision that follows on what more than half of those who have answered say, if any."""
        if self._unproven is not None:
            agreed = self._unproven
            self._unproven = None
            return agreed
        heard = (
            sorted(self._heard.values(), key=lambda answer: answer.decision.slot)
            if self._context.view.number < 0
            else []
        )
        for answer in reversed(heard):
            before = [other for other in heard if other.decision.slot <= answer.decision.slot]
            if 2 * sum(self._confirms(other, answer) for other in before) > len(heard):
                self._heard.clear()
                return answer
        return None
