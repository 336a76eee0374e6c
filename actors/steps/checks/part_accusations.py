"""Convicting a replica for its parts of the average, by the word of several others.

A part of an unusual size may be honest, so it is only computed again by others (`part_sizes.py`). A replica
is accused if it sends more than it has declared, or if that repetition refutes its part in several steps in a row.

A neighbour could cause such parts with made-up gradients. So a replica whose own part was unusual has all passes of
its neighbours checked, and is excused if a twin disagrees.

Two replicas can convict a third if its parts were refuted three times in a row, or twice with local steps. They also
convict one that sends a larger part than it has declared.
"""

from __future__ import annotations

from collections import Counter

from actors.steps.checks.convictions import Convictions
from actors.steps.checks.disputes import Disputes
from actors.steps.checks.messages import InputsDisputed, PartAccusation
from actors.steps.checks.part_sizes import PartSizes
from actors.steps.consensus.evidence import Evidence, PartFinding
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import accusers_needed, is_signed, proves, signed

# In a row, after which a replica is accused. Local steps are clipped, so their parts have no spikes.
REFUTATIONS = 3
LOCAL_REFUTATIONS = 2


class PartAccusations(Part):
    """What this replica holds against the others of its stage.

    Args:
        context: shared state.
        convictions: takes evidence.
        disputes: takes differences between two replicas.
    """

    def __init__(self, context: StepContext, convictions: Convictions, disputes: Disputes) -> None:
        super().__init__(context)
        self._convictions = convictions
        self._disputes = disputes
        self.sizes = PartSizes(context, self._accuse, self._dispute)
        self._refuted: Counter[str] = Counter()
        self._findings: dict[str, dict[str, PartFinding]] = {}
        """Accused replica -> witness -> its finding."""
        self._excused_at = -1
        self.doubts_inputs = False
        """Whether this replica's own part was left out of a commit for its size, and none was committed since."""

    def decided(self, change: DecisionChange) -> None:
        """Compare the parts that were left out with what others have computed in their place."""
        context = self._context
        decision = change.decision
        if change.next_step:
            for peer in [peer for peer in self._refuted if peer in decision.holders and self.sizes.has_worked(peer)]:
                del self._refuted[peer]
            if self.sizes.has_worked(me := context.me.peer_id):
                self.doubts_inputs = me not in decision.holders and (self.doubts_inputs or self.sizes.is_own_absurd)
            for peer in self.sizes.committed(decision.averages.get(context.me.stage, "")):
                if peer not in decision.holders:
                    self._refuted[peer] += 1
                    if self._refuted[peer] >= (
                        LOCAL_REFUTATIONS if context.setup.averaging.has_local_steps else REFUTATIONS
                    ):
                        self._accuse(peer)
        if change.ends_work or change.stage_changed:
            self.sizes.forget_step(with_history=change.stage_changed)
        if change.convicts or change.stage_changed:  # the parts may have followed from the convicted member's answers
            self._refuted.clear()
        for peer in [peer for peer in (*self._findings, *self._refuted) if context.view.member(peer) is None]:
            self._findings.pop(peer, None)
            self._refuted.pop(peer, None)

    def inputs_disputed(self) -> None:
        """A twin disagrees with a neighbour of this replica."""
        if self.doubts_inputs and self._excused_at != self._context.step_id:
            self._excused_at = self._context.step_id
            self._tell_stage(InputsDisputed())

    @on_message(InputsDisputed)
    def excused(self, peer: str, message: InputsDisputed) -> None:
        """Nothing is proven by the sender's parts so far. They are still left out, and the owner is told."""
        if self._refuted.pop(peer, 0):
            self._disputes.report(peer, (self._context.me.peer_id,), of_parts=True)

    def _dispute(self, peer: str) -> None:
        me = self._context.me
        self._disputes.report(peer, (me.peer_id,), of_parts=True)
        self._disputes.unsettled(peer, me.peer_id, me.stage, of_parts=True)

    def _accuse(self, peer: str) -> None:
        context = self._context
        me = self._context.me
        finding = signed(context.proofs, PartFinding(me.peer_id, peer, me.stage, context.step_id))
        self._tell_stage(PartAccusation(finding))

    def _tell_stage(self, message: InputsDisputed | PartAccusation) -> None:
        context = self._context
        for member in context.view.replicas(context.me.stage):
            if member.peer_id in context.peers.reachable and member.peer_id not in context.peers.presumed:
                context.send(member.peer_id, message)  # those that get a replica's slices have links to each other

    @on_message(PartAccusation)
    def accused(self, peer: str, message: PartAccusation) -> None:
        """Collect the findings of this stage's replicas until they suffice."""
        context = self._context
        finding = message.finding
        stages = {one.stage if one else -1 for one in map(context.view.member, (peer, finding.peer))}
        fits = stages == {finding.stage} == {context.me.stage} and finding.witness == peer != finding.peer
        if not (fits and is_signed(context.proofs, peer, finding)):
            context.ignore("an accusation that is not of this stage")
            return
        findings = self._findings.setdefault(finding.peer, {})
        findings[peer] = finding
        valid = [one for one in findings.values() if not context.decision.is_barred(one.witness)]
        valid.sort(key=lambda one: one.witness in context.decision.contributors)
        evidence = Evidence(finding.peer, parts=tuple(valid[: accusers_needed(context.decision)]))
        if context.me.peer_id in findings and proves(context.proofs, context.decision, evidence):
            self._convictions.accuse(evidence)
