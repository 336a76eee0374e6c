"""What holds in every world of the step protocol, whatever faults it has. A broken invariant raises a Violation.

Agreement: a slot has one decision and a step one record; a promise or a vote is on disk before it is sent.
Work: each stage counts each microbatch of a step exactly once, with the parameters of the commit before the step.
In a flowing round it does so at most once, and the parameters have just the work that the record credits.
Parameters: only decided steps are applied, and after each commit all replicas of a stage hold the same bits, which are
those of a failure-free run.
Rounds: a replica takes at most n inner steps for a round's n-th step, and a validation meets none.
Checks: no honest participant is convicted.
Stages: no participant receives more of the model than its share; one replica moves at a time, and none empties a stage.

`CheckpointStore` checks that checkpoints are whole. `StepWorld.settle` checks progress: a run commits to its end,
unless the votes or the state that it needs are lost.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.details import summary
from actors.steps.consensus.messages import Accepted, Endorsed, Promise
from actors.steps.consensus.timeline import Returns, timeline_of
from actors.steps.open_run.settings import has_flowing_rounds, has_holders
from actors.steps.protocol import StepProtocol
from actors.steps.shared.setup import StepSetup
from orchestrator.testing.home import DOWN, Condition
from sharding.train_config import LostStagePolicy
from tests.worlds.nodes import Node
from tests.worlds.steps.exact_model import Engine, ExactModel, FlowingModel, parameters_of
from tests.worlds.steps.stores import CheckpointStore, Disks
from tests.worlds.trace import Violation

ANSWERS = (Promise, Endorsed, Accepted)
"""What acceptors send."""


class Invariants:
    """Checks one world, and remembers what its participants committed.

    Args:
        nodes: by peer.
        setup: of the run.
        disks: of the participants.
        violation: makes the exception for a broken invariant.
        liar: name of the participant that may break the rules.
    """

    def __init__(
        self,
        nodes: Mapping[str, Node[StepProtocol]],
        setup: StepSetup,
        disks: Disks,
        violation: Callable[[str], Violation],
        liar: str = "",
    ) -> None:
        self._nodes = nodes
        self._setup = setup
        self._disks = disks
        self._violation = violation
        self._liar = liar
        self.model = ExactModel(setup.num_microbatches)
        self.decided: dict[int, CommitRecord] = {}
        """Step -> its record, of the newest timeline."""
        self.rollbacks: Returns = ()
        """The longest that was decided."""
        self.moves = 0
        """Replicas that were moved to another stage."""
        self._records: dict[int, CommitRecord] = {}
        """Slot -> its record."""
        self._summaries: set[tuple[int, int]] = set()
        """Era and step of the records in `decided` that only participants without their details have committed."""
        self._rosters: dict[int, bytes] = {}
        """Slot -> digest of its members, assignments and tickets."""
        self._newest_slot = -1
        self._assignments: Mapping[str, tuple[int, ...]] = {}
        self._received: dict[str, set[int]] = {}
        """Peer -> stages whose parameters it built or was sent."""

    # --- agreement -----------------------------------------------------------------------------------------------

    def check_saved(self, node: Node[StepProtocol], message: object) -> None:
        """A promise or a vote is on disk before it is sent: the next process has to know it.

        In view 0 all members are needed, and ballot 0 is the lowest: neither binds a later process.
        """
        if not isinstance(message, ANSWERS) or node.core.context.view.number == 0:
            return
        if node.name == self._liar:
            return
        if isinstance(message, Promise) and message.ballot == 0:
            return
        saved = self._disks.acceptor_states.get(node.peer)
        if saved is not None and saved.slot == message.slot:
            accepted = saved.accepted.ballot if saved.accepted is not None else -1
            kept = {Promise: saved.promised, Endorsed: saved.endorsed[0], Accepted: accepted}
            if kept[type(message)] >= message.ballot:
                return
        raise self._violation(f"{node.name} sends {type(message).__name__} {message.ballot} before it is on disk")

    def check_committed(self, node: Node[StepProtocol], record: CommitRecord, *, whole: bool = True) -> None:
        """All participants commit the same step, in the same slot. `whole`: with the details."""
        rollbacks = node.core.context.decision.rollbacks
        if node.name == self._liar:
            return
        if len(rollbacks) > len(self.rollbacks):
            self.rollbacks = rollbacks
        known = self.decided.get(record.step, record)
        if record.era < known.era:
            return
        if record.era > known.era:
            known = record  # a rollback abandoned the step, and it was trained again
        key = (record.era, record.step)
        if known is record and not whole:
            self._summaries.add(key)
        both_whole = whole and key not in self._summaries
        if known != record if both_whole else not same_summary(known, record):
            raise self._violation(f"{node.name} commits another step {record.step} than others did")
        self.decided[record.step] = record if whole and not both_whole else known
        if not whole:
            return
        self._summaries.discard(key)
        begins = record.round is None or record.round[0] == record.step
        if begins and self._records.setdefault(record.slot, record) != record:
            raise self._violation(f"{node.name} has another decision for slot {record.slot} than others have")
        if record.tokens:
            self._check_record(record)

    def forget_after(self, known: Decision) -> None:
        """The owner removes all that knew later decisions, so these may be made anew."""
        self._records = {slot: record for slot, record in self._records.items() if slot <= known.slot}
        for step in [step for step, record in self.decided.items() if record.slot > known.slot]:
            del self.decided[step]
        self._rosters = {slot: roster for slot, roster in self._rosters.items() if slot <= known.slot}
        self._newest_slot = known.slot
        self._assignments = known.assignments

    def _check_record(self, record: CommitRecord) -> None:
        first = record.step if record.round is None else record.round[0]
        if record.validation_loss == math.inf and not self._liar:
            raise self._violation(f"step {record.step}: its validation has met weights that were not common")
        for stage in range(self._setup.stages):
            names = [name for name, served in record.stages.items() if served == stage]
            counted = sorted(index for name in names for index in record.counted.get(name, []))
            flows = isinstance(self.model, FlowingModel)
            if counted != (sorted(set(counted)) if flows else list(range(self._setup.num_microbatches))):
                raise self._violation(f"step {record.step}: stage {stage} counted {counted}")
            hashes = {record.hashes[name] for name in names}
            if len(names) == 1 and hashes == {""}:  # nobody compares it; `check_parameters` has seen the values
                continue
            if len(hashes) != 1 or not self.model.matches(
                stage, first, parameters_of(hashes.pop()), self.rollbacks[: record.era]
            ):
                raise self._violation(f"step {record.step}: stage {stage} does not hold the parameters of its commit")

    # --- work and parameters -------------------------------------------------------------------------------------

    def check_commit(self, node: Node[StepProtocol], engine: Engine, commit: int, action: str) -> None:
        """Shards hold the commit that a job is meant for."""
        if engine.commit != commit and node.name != self._liar:
            raise self._violation(f"{node.name} {action} commit {commit}, but its shards hold commit {engine.commit}")

    def check_inner_step(self, node: Node[StepProtocol], engine: Engine, step: int) -> None:
        """Repeats make no replica take more inner steps than the round has."""
        if engine.inner_steps > step - engine.commit + 1 and node.name != self._liar:
            raise self._violation(f"{node.name} takes inner step {engine.inner_steps} of a round in step {step}")

    def check_decided(self, node: Node[StepProtocol], step: int) -> None:
        """No participant applies a step that is not decided."""
        if step not in self.decided and node.name != self._liar:
            raise self._violation(f"{node.name} applies step {step}, which is not decided")

    def check_parameters(
        self, node: Node[StepProtocol], engine: Engine, commit: int, rollbacks: Returns | None = None
    ) -> None:
        """Shards hold the parameters of a commit, bit for bit as all others do."""
        context = node.core.context
        returns = context.decision.rollbacks if rollbacks is None else rollbacks
        if node.name == self._liar:
            return
        if engine.commit != commit or not self.model.matches(context.me.stage, commit, engine.parameters, returns):
            raise self._violation(f"{node.name} does not hold the parameters of commit {commit}")

    # --- stages --------------------------------------------------------------------------------------------------

    def check_share(self, peer: str, stage: int, provider: Node[StepProtocol] | None = None) -> None:
        """A participant gets a stage's parameters: together they are at most its share of the model."""
        if provider is not None and provider.name == self._liar:
            return
        stages = self._received.setdefault(peer, set())
        stages.add(stage)
        if self._setup.stages > 1 and sum(map(self._setup.share, stages)) > self._setup.layout.max_model_share + 1e-9:
            name = self._nodes[peer].name
            raise self._violation(f"{name} has received stages {sorted(stages)}, more than its share")

    def check_provided(self, provider: Node[StepProtocol], peer: str) -> None:
        """A state is sent only to a participant to which the provider's own decision gives that stage."""
        held = provider.core.context.decision.assignments.get(peer, ())
        if provider.name != self._liar and provider.core.stage not in held:
            raise self._violation(f"{provider.name} gives its state to {self._nodes[peer].name} without an assignment")

    def check_roster(self, node: Node[StepProtocol], decision: Decision) -> None:
        """All take a decision with the same members, assignments and tickets."""
        setup = node.core.context.setup
        if has_flowing_rounds(setup) and decision.details is not None:
            if not isinstance(self.model, FlowingModel):
                self.model = FlowingModel(setup.num_microbatches, has_sums=bool(setup.gradient_layouts))
            self.model.decided(decision.details.record, decision.rollbacks)
        roster = decision.roster.digest
        if node.name != self._liar and self._rosters.setdefault(decision.slot, roster) != roster:
            raise self._violation(f"{node.name} takes decision {decision.slot} with other assignments than others")

    def check_assignments(self, node: Node[StepProtocol]) -> None:
        """A decision forgets no assignment, and moves one replica at most."""
        decision = node.core.context.decision
        if decision.slot <= self._newest_slot or node.name == self._liar:
            return
        self._newest_slot = decision.slot
        if innocent := {self._nodes[peer].name for peer in decision.convicted} - {self._liar}:
            raise self._violation(f"slot {decision.slot} convicts {min(innocent)}, which is honest")
        before = self._assignments
        self._assignments = dict(decision.assignments)
        moved = [peer for peer, stages in before.items() if decision.assignments.get(peer) != stages]
        for peer in moved:
            if decision.assignments.get(peer, ())[: len(before[peer])] != before[peer]:
                raise self._violation(f"slot {decision.slot} forgets an assignment of {self._nodes[peer].name}")
        members = {member.peer_id for member in decision.members}
        under_way = [
            peer
            for peer, node in self._nodes.items()
            if len(decision.assignments.get(peer, ())) > 1 and peer not in members and node.condition is Condition.UP
        ]
        if has_holders(node.core.context.setup.layout) and decision.contributors.isdisjoint(moved):
            under_way = []  # founders do not wait for each other there: see `founder_move`
        self.moves += len(moved)
        if len(moved) > 1 or (moved and set(under_way) - set(moved)):
            names = ", ".join(self._nodes[peer].name for peer in {*moved, *under_way})
            raise self._violation(f"slot {decision.slot}: {names} move at the same time")
        for stage in {before[peer][-1] for peer in moved}:
            if not any(member.stage == stage for member in decision.members):
                raise self._violation(f"slot {decision.slot}: a move empties stage {stage}")


def same_summary(one: CommitRecord, other: CommitRecord) -> bool:
    """Whether two records are equal in all that participants without the details know."""
    first, second = (replace(summary(record), sources=sorted(record.sources)) for record in (one, other))
    return first == second


def why_unrecoverable(
    nodes: Sequence[Node[StepProtocol]], setup: StepSetup, disks: Disks, store: CheckpointStore
) -> str:
    """`majority lost`, `stage lost`, or empty if the run can finish."""
    running = [node for node in nodes if node.condition not in DOWN]
    newest = max((node.core.context.decision for node in nodes), key=lambda decision: decision.slot)
    alive = {(node.peer, node.core.context.me.generation) for node in running}
    voters = [m for m in newest.view.voting if (m.peer_id, m.generation) in alive or newest.view_number == 0]
    if len(voters) < newest.view.quorum:
        return "majority lost"
    held = {node.core.stage for node in running if _holds(node.core, newest.step)}
    if held >= set(range(setup.stages)) or _can_roll_back(running, newest.rollbacks, setup, disks, store):
        return ""
    return "stage lost"


def _holds(core: StepProtocol, step: int) -> bool:
    """Whether a participant holds a commit, or is about to."""
    if core.failed:
        return False
    if step <= 0:
        return True  # shards are built with commit 0
    applying = core.context.held.applying
    return core.commit == step or (applying is not None and applying.commit == step)


def _can_roll_back(
    running: Sequence[Node[StepProtocol]], rollbacks: Returns, setup: StepSetup, disks: Disks, store: CheckpointStore
) -> bool:
    """Whether a checkpoint can be loaded, or the participants have snapshots of one commit for all stages."""
    here = {node.core.stage for node in running}
    if setup.checkpoint.unset and len(here - {-1}) == setup.stages:  # at worst, such a run begins again
        return True
    if setup.train.on_stage_lost is LostStagePolicy.ROLLBACK:
        return bool(store.complete) and len(here - {-1}) == setup.stages
    saved: dict[int, set[int]] = {stage: set() for stage in range(setup.stages)}
    for node in running:
        stage = node.core.stage
        if stage >= 0:
            for timeline, commit in disks.listed(node.peer, stage):
                if timeline == timeline_of(rollbacks, commit, setup.first_timeline):
                    saved[stage].add(commit)
    return bool(set.intersection(*saved.values()))
