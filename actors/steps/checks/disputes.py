"""Differences that convict nobody, as in a stage of two replicas. The owner is told, and lasting ones end the run."""

from __future__ import annotations

from dataclasses import replace

from actors.run_events.checks import PartDisputed, RoundDisputed, WorkDisputed
from actors.steps.checks.messages import Dispute
from actors.steps.shared.faults import Fault
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import accusers_needed

REMINDER_STEPS = 100
"""A dispute about one member is told once in this many steps."""
MAX_NAMED = 8
MAX_UNCONFIRMED = 3
"""An honest witness has one wrong neighbour at most. Disputes about more members in one round are a fault."""
LASTING_PASSES = 3
"""Two replicas that disagree in this many checks in a row end the run. A single glitch does not."""
LASTING_PARTS = 5
"""The same for their parts in this many commits in a row, of which a loss spike explains one or two."""


class Disputes(Part):
    """Passes disputes to other members, as the owner does not see the events of a guest."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.told: dict[str, tuple[int, tuple[str, ...]]] = {}
        """Member -> a step in which other replicas have disagreed with it, and those replicas."""
        self._unconfirmed: dict[str, set[str]] = {}
        """Contributor -> the members about which it alone has told in this round."""
        self._in_a_row: dict[tuple[str, bool], list[int]] = {}
        """(Member, whether it is about its parts) -> the steps of its disputes since it last agreed with its twin."""

    def decided(self, change: DecisionChange) -> None:
        """Forget disputes about those that are gone, or convicted."""
        context = self._context
        for peer in [peer for peer in self.told if context.view.member(peer) is None]:
            del self.told[peer]
        for peer, of_parts in list(self._in_a_row):
            has_agreed = of_parts and change.next_step and self._in_a_row[peer, of_parts][-1] != change.before.step
            if has_agreed or change.rolled_back or change.convicts or context.view.member(peer) is None:
                del self._in_a_row[peer, of_parts]
        if change.next_step:
            self._unconfirmed.clear()

    def is_stalemate(self, stage: int) -> bool:
        """Whether a stage has too few replicas to convict one, in a run whose members trust each other's word.

        Among strangers, a dispute must not end the run, because anybody could cause one.
        """
        context = self._context
        return context.is_trusted and len(context.view.replicas(stage)) <= accusers_needed(context.decision)

    def agreed(self, peer: str) -> None:
        """A twin has confirmed a member's pass."""
        self._in_a_row.pop((peer, False), None)

    def unsettled(self, peer: str, other: str, stage: int, *, of_parts: bool = False) -> None:
        """Count a dispute that no third replica can decide. If it lasts, end the run: each step spoils the model."""
        context = self._context
        if not self.is_stalemate(stage):
            return
        steps = self._in_a_row.setdefault((peer, of_parts), [])
        if not (of_parts and context.step in steps):
            steps.append(context.step)
        if len(steps) >= (LASTING_PARTS if of_parts else LASTING_PASSES):
            names = " and ".join(sorted(map(context.name, (peer, other))))
            context.fail(
                f"{names} keep computing different results for stage {stage}, at least since step {steps[0]}, and no "
                "third replica can say which is faulty. Test their machines with `tessera doctor --device`, and "
                "resume from a checkpoint before that step, without the faulty one or with three replicas"
            )

    def report(self, peer: str, others: tuple[str, ...], *, of_parts: bool = False, in_round: bool = False) -> None:
        """This participant has seen that a member and others of its stage disagree."""
        context = self._context
        # What a twin says is a statement like any other.
        heard = [other == context.me.peer_id or self._hear(other, peer) for other in others]
        if any(heard) and self._is_news(peer) and peer not in context.checks.evidence:
            dispute = Dispute(peer, others[:MAX_NAMED], of_parts, in_round)
            self._tell_owner(context.me.peer_id, dispute)
            send = context.send_members if context.mesh.rules.spreads_disputes else context.send_voters
            send(dispute)

    def _is_news(self, peer: str) -> bool:
        known = self.told.get(peer)
        return known is None or not known[0] <= self._context.step < known[0] + REMINDER_STEPS

    @on_message(Dispute)
    def disputed(self, sender: str, message: Dispute) -> None:
        """Take a founder's dispute. Of a contributor's, only the names count that others have given, too."""
        context = self._context
        if not context.trust.needs_second_witness(sender):
            self._tell_owner(sender, message)
        elif message.peer != sender and self._hear(sender, message.peer):
            others = tuple(other for other in message.others[:MAX_NAMED] if self._hear_of_twin(sender, other))
            self._tell_owner(sender, replace(message, others=others or (sender,)))
        elif context.view.member(message.peer) is not None:
            for other in message.others[:MAX_NAMED]:
                self._hear_of_twin(sender, other)
            named = self._unconfirmed.setdefault(sender, set())
            named.add(message.peer)
            if len(named) > MAX_UNCONFIRMED:
                context.trust.enter_fault(sender, Fault.UNCONFIRMED, "it disputes the work of many members")

    def _hear(self, witness: str, peer: str) -> bool:
        return self._context.trust.hear(witness, peer, Fault.WRONG, has_cost=False)

    def _hear_of_twin(self, witness: str, twin: str) -> bool:
        """A dispute accuses a twin, too: of a false finding."""
        return self._context.trust.hear(witness, twin, Fault.FALSE_CLAIM, has_cost=False)

    def _tell_owner(self, sender: str, message: Dispute) -> None:
        """Nothing proves what the sender says, so the event names it."""
        context = self._context
        others = message.others[:MAX_NAMED]
        if all(context.view.member(one) for one in (message.peer, *others)) and self._is_news(message.peer):
            self.told[message.peer] = (context.step, others)
            kind = PartDisputed if message.of_parts else RoundDisputed if message.in_round else WorkDisputed
            names = tuple(map(context.name, others))
            context.notify(kind(context.step, context.name(message.peer), names, context.name(sender)))
