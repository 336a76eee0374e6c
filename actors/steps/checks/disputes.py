"""Reports *disputes*: differences between the results of replicas that do not prove which of them is wrong.

`Witness` and `PartAccusations` call it when a check ends that way, as in a stage of two replicas. A dispute is about a
pass that another replica (a *twin*) has recomputed, or about the size of a replica's *part* of the average. The run's
owner is told by an event. If two replicas keep disagreeing, the run ends. In an open run, the word of a *contributor*,
an untrusted member, needs a second witness.
"""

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
"""A dispute names at most this many disagreeing replicas."""
MAX_UNCONFIRMED = 3
"""An honest witness has one wrong neighbour at most. Disputes about more members in one round are a fault."""
LASTING_PASSES = 3
"""Two replicas that disagree in this many checks in a row end the run. A single error does not."""
LASTING_PARTS = 5
"""Two replicas whose parts disagree in this many commits in a row end the run. A loss spike explains one or two."""


class Disputes(Part):
    """Counts disputes and passes them to other members, as the owner does not see the events of a guest's machine."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.told: dict[str, tuple[int, tuple[str, ...]]] = {}
        """Member -> a step in which other replicas have disagreed with it, and those replicas."""
        self._unconfirmed: dict[str, set[str]] = {}
        """Contributor -> the members about which it alone has told in this round."""
        self._in_a_row: dict[tuple[str, bool], list[int]] = {}
        """(Member, whether it is about its parts) -> the steps of its disputes since it last agreed with its twin."""

    def decided(self, change: DecisionChange) -> None:
        """Forget disputes about members that are gone, and end the series that a decision interrupts."""
        context = self._context
        for peer in [peer for peer in self.told if context.view.member(peer) is None]:
            del self.told[peer]
        for peer, of_parts in list(self._in_a_row):
            # Parts have agreed if a step has ended without a dispute about them.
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
        """End a member's series of disputed passes, because a twin has confirmed one."""
        self._in_a_row.pop((peer, False), None)

    def unsettled(self, peer: str, other: str, stage: int, *, of_parts: bool = False) -> None:
        """Count a dispute that no third replica can decide. If it lasts, end the run: each step spoils the model."""
        context = self._context
        if not self.is_stalemate(stage):
            return
        steps = self._in_a_row.setdefault((peer, of_parts), [])
        if not (of_parts and context.step in steps):  # parts count once a step
            steps.append(context.step)
        if len(steps) >= (LASTING_PARTS if of_parts else LASTING_PASSES):
            names = " and ".join(sorted(map(context.name, (peer, other))))
            context.fail(
                f"{names} keep computing different results for stage {stage}, at least since step {steps[0]}, and no "
                "third replica can say which is faulty. Test their machines with `tessera doctor --device`, and "
                "resume from a checkpoint before that step, without the faulty one or with three replicas"
            )

    def report(self, peer: str, others: tuple[str, ...], *, of_parts: bool = False, in_round: bool = False) -> None:
        """Tell the owner and other members that `others` disagree with `peer`, unless that was told recently."""
        context = self._context
        # The trust policy decides whether a twin's word counts, as it does for any other accusation.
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
        """Tell the owner of another member's dispute. From a contributor, only names count that others give, too.

        A trusted sender is believed. A contributor's dispute is told if another witness has accused the same member.
        Otherwise it is only noted, and too many unconfirmed disputes in one round count as the contributor's own fault.
        """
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
        """Note a witness's accusation with the trust policy, and return whether the accusation counts."""
        return self._context.trust.hear(witness, peer, Fault.WRONG, has_cost=False)

    def _hear_of_twin(self, witness: str, twin: str) -> bool:
        """Note that a dispute also accuses the twin, of a false finding. Return whether that counts."""
        return self._context.trust.hear(witness, twin, Fault.FALSE_CLAIM, has_cost=False)

    def _tell_owner(self, sender: str, message: Dispute) -> None:
        """Emit the event of a dispute. It names the sender, because nothing proves what the sender says."""
        context = self._context
        others = message.others[:MAX_NAMED]
        if all(context.view.member(peer) for peer in (message.peer, *others)) and self._is_news(message.peer):
            self.told[message.peer] = (context.step, others)
            kind: type[PartDisputed | RoundDisputed | WorkDisputed] = WorkDisputed
            if message.of_parts:
                kind = PartDisputed
            elif message.in_round:
                kind = RoundDisputed
            names = tuple(map(context.name, others))
            context.notify(kind(context.step, context.name(message.peer), names, context.name(sender)))
