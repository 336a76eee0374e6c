"""Convicts a replica whose gradients keep having an impossible size, on the word of several others of its stage.

A replica's *part* is its contribution to the stage's average. A part of an unusual size may be honest, so it is only
left out and computed again by others (`part_sizes.py`). If their result is very different, the part is *refuted*. This
replica signs an accusation if another one's parts were refuted three times in a row, or twice with local steps, or if
it sends more than it has declared. Two accusers can convict a third replica, which removes it from the run.

A neighbouring stage could cause such parts with made-up gradients. So a replica whose own part was unusual has all
passes of its neighbours recomputed by *twins*, other replicas of their stages. It is excused if a twin disagrees.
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

# A replica is accused after this many refuted parts in a row. Local steps are clipped, so their parts have no spikes.
REFUTATIONS = 3
LOCAL_REFUTATIONS = 2


class PartAccusations(Part):
    """Counts the refuted parts of this stage's replicas, accuses them, and collects the accusations of others.

    Args:
        context: shared state.
        convictions: brings evidence to a decision.
        disputes: reports differences between two replicas.
    """

    def __init__(self, context: StepContext, convictions: Convictions, disputes: Disputes) -> None:
        super().__init__(context)
        self._convictions = convictions
        self._disputes = disputes
        self.sizes = PartSizes(context, self._accuse, self._dispute)
        self._refuted: Counter[str] = Counter()
        """Replica -> the number of its parts that were refuted in a row."""
        self._findings: dict[str, dict[str, PartFinding]] = {}
        """Accused replica -> witness -> its finding."""
        self._excused_at = -1
        self.doubts_inputs = False
        """Whether this replica's own part was left out of a commit for its size, and none was committed since."""

    def decided(self, change: DecisionChange) -> None:
        """Compare the parts that were left out with what others have computed in their place."""
        context = self._context
        decision = change.decision
        if change.next_step:  # `decision.holders` are the replicas that hold the committed averages
            # A replica whose part was committed starts from zero. One that was left out and refuted gets a strike.
            for peer in [peer for peer in self._refuted if peer in decision.holders and self.sizes.has_worked(peer)]:
                del self._refuted[peer]
            me = context.me.peer_id
            if self.sizes.has_worked(me):
                self.doubts_inputs = me not in decision.holders and (self.doubts_inputs or self.sizes.is_own_absurd)
            for peer in self.sizes.committed(decision.averages.get(context.me.stage, "")):
                if peer not in decision.holders:
                    self._refuted[peer] += 1
                    limit = LOCAL_REFUTATIONS if context.setup.averaging.has_local_steps else REFUTATIONS
                    if self._refuted[peer] >= limit:
                        self._accuse(peer)
        if change.ends_work or change.stage_changed:
            self.sizes.forget_step(with_history=change.stage_changed)
        if change.convicts or change.stage_changed:  # the parts may have followed from the convicted member's answers
            self._refuted.clear()
        for peer in [peer for peer in (*self._findings, *self._refuted) if context.view.member(peer) is None]:
            self._findings.pop(peer, None)
            self._refuted.pop(peer, None)

    def inputs_disputed(self) -> None:
        """Ask the stage to excuse this replica's unusual parts, once a step, as a twin disagrees with a neighbour."""
        if self.doubts_inputs and self._excused_at != self._context.step_id:
            self._excused_at = self._context.step_id
            self._tell_stage(InputsDisputed())

    @on_message(InputsDisputed)
    def excused(self, peer: str, message: InputsDisputed) -> None:
        """Forget the sender's refuted parts, which prove nothing now, and tell the owner. They are still left out."""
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
                context.send(member.peer_id, message)  # replicas that exchange slices have links already

    @on_message(PartAccusation)
    def accused(self, peer: str, message: PartAccusation) -> None:
        """Collect the findings of this stage's replicas until they suffice."""
        context = self._context
        finding = message.finding
        stages = {member.stage if member else -1 for member in map(context.view.member, (peer, finding.peer))}
        fits = stages == {finding.stage} == {context.me.stage} and finding.witness == peer != finding.peer
        if not (fits and is_signed(context.proofs, peer, finding)):
            context.ignore("an accusation that is not of this stage")
            return
        findings = self._findings.setdefault(finding.peer, {})
        findings[peer] = finding
        valid = [known for known in findings.values() if not context.decision.is_barred(known.witness)]
        # Trusted members come first, since an open run's untrusted contributors alone convict nobody.
        valid.sort(key=lambda known: known.witness in context.decision.contributors)
        evidence = Evidence(finding.peer, parts=tuple(valid[: accusers_needed(context.decision)]))
        if context.me.peer_id in findings and proves(context.proofs, context.decision, evidence):
            self._convictions.accuse(evidence)
