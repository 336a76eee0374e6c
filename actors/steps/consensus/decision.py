"""Decisions, and the reports of members from which a new leader continues."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import cached_property

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.evidence import Evidence
from actors.steps.consensus.planned_route import PlanNumber, RouteTable
from actors.steps.consensus.timeline import plausible_rollbacks
from actors.steps.schema.digest import digest
from actors.steps.schema.message import ADDED
from actors.steps.schema.size import size_of
from checkpoint.format.holdings import Holding, Holdings

NO_CHECKPOINT = (-1, -1)
"""Before every (timeline, commit) of a checkpoint."""
REFERENCE = re.compile(r"([0-9]{1,18}:[0-9a-f]{64})?")
"""The form of `Decision.reference`, or nothing."""
NamedManifest = tuple[int, int, bytes]
"""Timeline and commit of a sealed checkpoint, and the hash of its manifest."""
MAX_MANIFESTS = 4
"""That a decision names. A rollback goes back further if the newest checkpoint is damaged."""


@dataclass(frozen=True)
class SignedProposal:
    """What a leader has proposed with a ballot."""

    slot: int
    ballot: int
    digest: bytes
    """Of the decision."""
    signature: bytes
    """The leader's."""


@dataclass(frozen=True)
class Equivocation:
    """Two proposals that a leader has made with one ballot, which no honest one does."""

    first: SignedProposal
    second: SignedProposal


@dataclass(frozen=True)
class Decision:
    """What was decided in `slot`. It is complete: earlier decisions are not needed to continue from it."""

    slot: int
    view_number: int
    members: tuple[Voter, ...]
    """The members of the next slot."""
    step: int
    """The step that is to be computed next; also the commit of the parameters that it needs."""
    record: CommitRecord | None = None
    """Of the step that this commits; None for a change of view or a rollback."""
    averages: dict[int, str] = field(default_factory=dict)
    """Stage -> hash of the average whose update leads to `step`; empty if there is none."""
    holders: tuple[str, ...] = ()
    """Peer ids of the replicas that held these averages."""
    clip_factor: float = 1.0
    """By which the averages are multiplied. Changes of view keep all three fields for replicas that are behind."""
    finished: bool = False
    assignments: dict[str, tuple[int, ...]] = field(default_factory=dict)
    """Peer id -> all stages that it has been assigned, the newest last."""
    resumed_from: tuple[int, int] | None = None
    """Timeline and commit of the checkpoint from which `step` is resumed after a rollback."""
    newest_checkpoint: tuple[int, int] = NO_CHECKPOINT
    """Timeline and commit of the newest checkpoint that is known."""
    spares: tuple[str, ...] = ()
    """Members that get no microbatches as long as other replicas of their stage do."""
    rollbacks: tuple[tuple[int, int], ...] = ()
    """All rollbacks of the run: see `timeline.py`."""
    liars: int = 0
    """Voters that may lie. It stays the same for the whole run."""
    tickets: dict[str, str] = field(default_factory=dict)
    """Ticket -> peer id of the only participant that has a stage by it."""
    receipts: dict[int, bytes] = field(default_factory=dict)
    """Number of a member -> its receipt for `work`. One that has seen something else signs none."""
    liars_removed: dict[str, Equivocation] = field(default_factory=dict)
    """Peer id of a participant that never gets a vote or a stage again -> why."""
    codec_learns: bool = field(default=True, metadata=ADDED)
    """Whether codecs learn from the sums in the averages. In a round of local steps, a repeated microbatch meets other
    weights, so the two sides of a boundary may have counted different messages."""
    committee: tuple[str, ...] = field(default=(), metadata=ADDED)
    """Peer ids of the members that vote in the next slot, in their order; empty if all do."""
    leader: str = field(default="", metadata=ADDED)
    """The voter that leads the next slot first; empty if the voters take turns."""
    manifests: tuple[NamedManifest, ...] = field(default=(), metadata=ADDED)
    """Of the newest checkpoints of a sealed run, the newest last."""
    groups: tuple[tuple[str, str], ...] = field(default=(), metadata=ADDED)
    """Peer id and group of the assigned participants whose certificates name a site or a delegate, in order."""
    held_before: tuple[Holding, ...] = field(default=(), metadata=ADDED)
    """What was held in the runs that this one resumes. The first decision sets it."""
    above_share: tuple[tuple[str, tuple[int, ...]], ...] = field(default=(), metadata=ADDED)
    """Keys and groups that begin with more than their share, and the stages that the owner has given them. They get no
    others. The first decision sets it."""
    convicted: tuple[str, ...] = field(default=(), metadata=ADDED)
    """Peer ids of those whose work was proven wrong, the newest last. They never get a vote or a stage again."""
    evidence: tuple[Evidence, ...] = field(default=(), metadata=ADDED)
    """Against those that this decision adds to `convicted`. All work of the step under way is discarded then."""

    def is_barred(self, peer: str) -> bool:
        """Whether a participant is removed for good."""
        return peer in self.liars_removed or peer in self.convicted

    def is_plausible(self, stages: int) -> bool:
        """Whether this can be a decision of a run with this many stages."""
        ordered = list(self.members) == sorted({member.peer_id: member for member in self.members}.values())
        placed = all(0 <= member.stage < stages for member in self.members)
        seated = list(self.committee) == sorted(self.view.peers.intersection(self.committee))
        return bool(self.members) and ordered and placed and seated and plausible_rollbacks(self.rollbacks)

    @cached_property
    def view(self) -> CommittedView:
        """The view that decides the next slot."""
        groups = self.group_by_peer if self.committee else {}
        return CommittedView(
            self.view_number, self.members, frozenset(), self.liars, self.committee, self.leader, groups
        )

    @cached_property
    def group_by_peer(self) -> dict[str, str]:
        """Peer id -> group, of those that are in one. A ticket of a group is written `group/voucher`."""
        return {peer: ticket.partition("/")[0] for ticket, peer in self.tickets.items()} | dict(self.groups)

    @cached_property
    def stages_by_group(self) -> dict[str, set[int]]:
        """Group -> all stages that its peers have been assigned."""
        found: dict[str, set[int]] = {}
        for peer, group in self.group_by_peer.items():
            found.setdefault(group, set()).update(self.assignments.get(peer, ()))
        return found

    @cached_property
    def holdings_before(self) -> Holdings:
        """`held_before`, with what keys have brought along into their present groups."""
        found = Holdings(self.held_before)
        for peer, group in self.group_by_peer.items() if self.held_before else ():
            if layers := found.of(peer):
                found.add(peer, group, layers)
        return found

    @property
    def work(self) -> dict[str, tuple[int, ...]]:
        """Peer id -> the microbatches that it has counted in the committed step."""
        counted = self.record.work if self.record is not None else {}
        return {one.peer_id: counted[one.name] for one in self.members if one.name in counted}

    @cached_property
    def digest(self) -> bytes:
        """Stands for the decision in signatures."""
        return digest(self)

    @cached_property
    def weight(self) -> int:
        """Bytes that it takes of a message, at most."""
        return size_of(self).weight

    @property
    def reference(self) -> str:
        """Stands for the decision in tickets: `slot:digest`."""
        return f"{self.slot}:{self.digest.hex()}"


@dataclass(frozen=True)
class UnusableCheckpoint:
    """Why a participant cannot use a checkpoint."""

    reason: str
    damaged: bool = True
    """False: the store failed, so the checkpoint itself may be whole."""


@dataclass(frozen=True)
class MemberReport:
    """What a participant holds. A new leader continues from its members' reports."""

    generation: int
    commit: int
    """Commit of its parameters; -1 for none."""
    counted: dict[int, float]
    """Training microbatches of the step whose gradient its shards hold -> loss."""
    tokens_per_s: float
    data_ok: bool
    """Its corpus and tokenizer are the run's."""
    config_hash: str
    """Hash of what all participants of a run must agree on."""
    last_order: int = -1
    """Number of the last order that it has followed; -1 for none."""
    unreachable: tuple[str, ...] = ()
    """Members that it cannot reach."""
    parameter_hash: str = ""
    """Of the parameters that it holds; empty while an update is under way."""
    snapshots: tuple[int, ...] = ()
    """Commits of its stage that are on its disk."""
    newest_checkpoint: tuple[int, int] = NO_CHECKPOINT
    """Timeline and commit of the newest checkpoint that it knows of."""
    restoring: bool = False
    """It is loading the step's state from its disk or a checkpoint."""
    unusable_checkpoints: dict[str, UnusableCheckpoint] = field(default_factory=dict)
    """Timeline/commit of checkpoints that it could not read -> why."""
    spare: bool = False
    """It gets no microbatches as long as other replicas of its stage do."""
    timeline: int = 0
    """The newest one that it knows of."""
    last_plan: PlanNumber = (0, 0, 0)
    """The newest plan of the step that it has followed."""
    routes: RouteTable = field(default_factory=RouteTable)
    """By that plan. A new leader continues with the newest one that a member knows."""
    held_before: tuple[Holding, ...] = field(default=(), metadata=ADDED)
    """In view 0: what it knows to have been held in the runs that this one resumes."""
