"""A run as its signatures prove it: from the owner's list of first participants to the last decision.

A site that has joined later has only parts of a run. Each begins with a decision that it was shown.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence, ValuesView
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.committee import with_founding_committee
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.membership_messages import RemoveVoters, removal_text
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision
from actors.transport.security.identity import is_signed
from orchestrator.environment.output.ranges import Ranges
from orchestrator.ledger.proofs.convictions import Conviction, Convictions
from orchestrator.telemetry.records.genesis import Genesis


class DecisionChain:
    """Follows decisions by slot: each is signed by a quorum of the view to which the ones before have led.

    Args:
        proofs: of the run.
        first: its first view.
    """

    def __init__(self, proofs: DecisionProofs, first: CommittedView) -> None:
        self._proofs = proofs
        self.view = first
        self.slot = 0
        """The slot of the newest decision that was followed."""

    def follow(self, proven: ProvenDecision) -> str:
        """Take the next decision; return why it is none of the run, empty if it is."""
        decision = proven.decision
        number = proven.proof.view_number
        if decision.slot <= self.slot:
            return f"decision {decision.slot} comes after decision {self.slot}"
        if number != self.view.number:
            return (
                f"decision {decision.slot} is of view {number}, and the one before has led to view {self.view.number}"
            )
        # A stored decision of the first view is signed either by the founding committee or by all founders.
        is_of_few = number == 0 and len(proven.proof.votes) < len(self.view.members)
        if not self._proofs.proves(
            with_founding_committee(self.view, decision.liars) if is_of_few else self.view, proven
        ):
            return f"decision {decision.slot} is not signed by a quorum of its voters"
        self.slot = decision.slot
        self.view = decision.view
        return ""

    def misses_view(self, proven: ProvenDecision) -> bool:
        """Whether the voters of a decision are not known: none are, or they changed in slots that were not followed."""
        is_later = proven.decision.slot > self.slot + 1 and proven.proof.view_number > self.view.number
        return is_later or not self.view.members

    def begin_with(self, proven: ProvenDecision) -> str:
        """Follow a first decision, and trust the voters that it names. If it changes them, nothing can be checked."""
        self.view = proven.decision.view
        if not proven.changes_view:
            return self.follow(proven)
        self.slot = proven.decision.slot
        return ""


class Checker:
    """Checks signatures, and signs nothing."""

    def sign(self, body: bytes) -> bytes:
        """No one votes here."""
        raise NotImplementedError

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Return whether that peer signed `body`."""
        return is_signed(peer_id, body, signature)


class ProvenCommits(Mapping[int, Decision]):
    """Step -> decision, read again for each use, because those of a long run do not fit into memory.

    `values` reads them once, in order. The steps alone need no reading.

    Args:
        decisions: by slot.
        count: how many of them are proven.
        rollbacks: slot and step of each.
        steps: those that no rollback has given up, in order.
    """

    def __init__(
        self,
        decisions: Iterable[ProvenDecision],
        count: int,
        rollbacks: Sequence[tuple[int, int]],
        steps: Sequence[int],
    ) -> None:
        self._steps = steps
        self._decisions = decisions
        self._count = count
        self._rollbacks = rollbacks

    def in_order(self) -> Iterator[tuple[int, Decision]]:
        """Yield the steps that no later rollback has given up, with their decisions."""
        for proven in islice(self._decisions, self._count):
            decision = proven.decision
            record = proven.decision.record
            if record is not None and all(slot < decision.slot or record.step < step for slot, step in self._rollbacks):
                yield record.step, decision

    def __iter__(self) -> Iterator[int]:
        return iter(self._steps)

    def __len__(self) -> int:
        return len(self._steps)

    def __getitem__(self, step: int) -> Decision:
        for found, decision in self.in_order():
            if found == step:
                return decision
        raise KeyError(step)

    def values(self) -> ValuesView[Decision]:
        """Return the decisions."""
        in_order = self.in_order

        class Decisions(ValuesView[Decision]):
            def __iter__(self) -> Iterator[Decision]:
                return (decision for _, decision in in_order())

        return Decisions(self)


@dataclass(frozen=True)
class ProvenRun:
    """What the decisions of a run say."""

    proofs: DecisionProofs
    commits: Mapping[int, Decision] = field(default_factory=dict)
    """Step, or first step of a round -> the decision that committed it, unless a rollback has given it up."""
    decisions: int = 0
    """Number of decisions that are proven."""
    finished: bool = False
    """Whether the last one ends the run."""
    problem: str = ""
    """Why the decisions after the proven ones prove nothing; empty if all are proven."""
    rollbacks: tuple[int, ...] = ()
    """The step from which each rollback has given up steps."""
    span: int = 0
    """Highest step less lowest step of all that were committed, those that were given up included."""
    trusted: tuple[int, ...] = ()
    """Slots of the decisions that follow from no earlier one. Only the ledger of a site that has joined has any."""
    convictions: tuple[Conviction, ...] = ()
    rollback_slots: tuple[int, ...] = ()
    """For each of `rollbacks`, the last slot whose step it can have given up."""
    has_gap: bool = False
    """Whether `problem` is only that decisions are missing, as at a site that was off for long."""
    trained: Sequence[int] = ()
    """For each of `commits`, the number of its steps that have trained the model. The closing one only validates it."""
    has_all_details: bool = False
    """Whether it is known that `abridged` is empty, which saves reading the decisions again."""

    @cached_property
    def abridged(self) -> list[tuple[int, int]]:
        """First and last of the steps in a row whose decisions lack their details."""
        if self.has_all_details:
            return []
        steps = Ranges()
        for record in (decision.record for decision in self.commits.values() if not decision.has_details):
            for one in record.single_steps() if record is not None else ():
                steps.add(one.step)
        return [(first, last) for first, last in steps.ranges()]

    @property
    def steps(self) -> int:
        """Number of steps that have trained the model."""
        return sum(self.trained)


def proofs_of(genesis: Genesis) -> DecisionProofs:
    """Return what checks the votes of a run."""

    def owner_signed(message: RemoveVoters) -> bool:
        text = removal_text(genesis.run_id, message.view_number, message.voters)
        return genesis.owner_signed(text, message.signature)

    return DecisionProofs(genesis.run_id, Checker(), owner_signed, genesis.config_hash)


def follow(genesis: Genesis, decisions: Iterable[ProvenDecision]) -> ProvenRun:
    """Check decisions, ordered by slot, up to the first that is not proven. The result iterates them again."""
    decisions = list(decisions) if isinstance(decisions, Iterator) else decisions
    proofs = proofs_of(genesis)
    chain = DecisionChain(proofs, genesis.view)
    count = 0
    committed = Ranges()
    rollbacks: list[tuple[int, int]] = []
    steps = array("q")
    trained = array("q")
    has_all_details = True
    newest: Decision | None = None
    trusted: list[int] = []
    problem = ""
    last = -1
    convictions = Convictions(proofs)
    has_gap = False
    for proven in decisions:
        if has_gap := genesis.is_known and chain.misses_view(proven):
            problem = f"the voters have changed before decision {proven.decision.slot}, in decisions that are not here"
            break
        begins = not genesis.is_known and chain.misses_view(proven)
        problem = chain.begin_with(proven) if begins else chain.follow(proven)
        if problem := problem or convictions.follow(proven.decision):
            break
        if begins:
            trusted.append(proven.decision.slot)
        newest = proven.decision
        count = count + 1
        step = newest.step if newest.record is None else newest.record.step
        if step <= last:  # a rollback gives up the steps from its own on; its decision may be missing here
            rollbacks.append((newest.slot - (newest.record is not None), step))
            kept = bisect_left(steps, step)
            del steps[kept:], trained[kept:]
        if newest.record is not None:
            steps.append(step)
            trained.append(newest.record.commit - step if newest.record.tokens > 0 else 0)
            has_all_details &= newest.has_details
        last = min(last, step - 1) if newest.record is None else max(step, newest.record.commit - 1)
        for one in range(step, last + 1):
            committed.add(one)
    ranges = committed.ranges()
    return ProvenRun(
        proofs,
        ProvenCommits(decisions, count, rollbacks, steps),
        count,
        newest is not None and newest.finished,
        problem,
        tuple(step for _, step in rollbacks),
        ranges[-1][1] - ranges[0][0] if ranges else 0,
        tuple(trusted),
        tuple(convictions.found),
        tuple(slot for slot, _ in rollbacks),
        has_gap,
        trained,
        has_all_details,
    )
