"""The value that Paxos agrees on in each slot, and the report that a member gives to a new leader.

A `Decision` commits a step, changes the view or rolls back, and carries all that the run needs to continue from it. Two
parts of it grow with the mesh: the *roster* (the fields in `ROSTER`, such as the members) and the *details* (what each
member has counted and measured). The *head* is the decision with both replaced by their digests. Voters sign only the
head, and `thin_decisions.py` sends it with as little of the rest as the receiver needs.

So a `Decision` object has one of three forms, all with the same `digest`:

    whole              roster and details              `with_details` leads here
    without details    `omitted_details` is set        `without_details` and `with_roster` lead here
    head               `thin` is set, roster is empty  `head` leads here

In this file, the *holders* of a decision are the replicas that had the committed averages, and can pass them on.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import compress
from operator import lt

from actors.migrations.levels import FIRST_LEVEL, LevelOrder, is_released_level
from actors.steps.consensus.bitmaps import from_marks, to_marks
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.contributors import contributors_of
from actors.steps.consensus.details import Details, summary
from actors.steps.consensus.digests import digest
from actors.steps.consensus.evidence import Evidence
from actors.steps.consensus.message_size import size_of
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.pardon import Pardon
from actors.steps.consensus.planned_route import Attempt, PlanNumber, RouteTable
from actors.steps.consensus.roster import Roster, RosterChange
from actors.steps.consensus.schema import ADDED
from actors.steps.consensus.timeline import plausible_rollbacks
from checkpoint.format.best_step import BestStep
from checkpoint.format.holdings import Holding, Holdings
from sharding.plan.named_sums import LoadSigns
from sharding.plan.steering import Change

NO_CHECKPOINT = (-1, -1)
"""A (timeline, commit) that sorts before that of every checkpoint."""
REFERENCE = re.compile(r"([0-9]{1,18}:[0-9a-f]{64})?")
"""The form of `Decision.reference`, such as `17:` and 64 hex digits, or nothing."""
NamedManifest = tuple[int, int, bytes]
"""Timeline and commit of a sealed (encrypted) checkpoint, and the hash of its manifest."""
MAX_MANIFESTS = 4
"""The most manifests that a decision names. A rollback goes back further if the newest checkpoint is damaged."""
_MAX_LOSS_BYTES = 2048
"""An upper bound for the length of `Decision.losses`."""
ROSTER = (
    "members",
    "assignments",
    "tickets",
    "groups",
    "spares",
    "rollbacks",
    "liars_removed",
    "convicted",
    "held_before",
    "above_share",
    "changes",
)
"""Fields of a decision that grow with the mesh, or with the run, and change rarely."""
FEW = 32
"""A decision travels whole while its roster has at most this many entries, and all members get its details while they
are at most this many."""


@dataclass(frozen=True)
class SignedProposal:
    """What a leader has proposed with a ballot."""

    slot: int
    ballot: int
    digest: bytes
    """The hash of the decision."""
    signature: bytes
    """The leader's signature."""


@dataclass(frozen=True)
class Equivocation:
    """Two proposals that a leader has made with one ballot, which no honest one does."""

    first: SignedProposal
    second: SignedProposal


@dataclass(frozen=True)
class Thin:
    """What the head of a decision has in place of the fields that grow."""

    roster: bytes
    """The digest of the roster."""
    roster_bytes: int
    holders: bytes
    """A bit for each member that is among the decision's `holders`. The head's `holders` lists only non-members."""
    sources: bytes
    """A bit for each member that is among the record's `sources`."""
    change: RosterChange | None = field(default=None, metadata=ADDED)
    """Leads to the roster from one that the receiver may have. This and the next field are not signed."""
    details: bytes = field(default=b"", metadata=ADDED)
    """`Details.packed`, if the receiver needs them."""


@dataclass(frozen=True)
class Decision:
    """What was decided in `slot`. It is complete: earlier decisions are not needed to continue from it.

    Voters sign its `head`, which names the roster and the details by their digests; see `thinned`.
    """

    slot: int
    view_number: int
    members: tuple[Voter, ...]
    """The members of the next slot."""
    step: int
    """The step that is to be computed next; also the commit of the parameters that it needs."""
    record: CommitRecord | None = None
    """The record of the step that this commits; None for a change of view or a rollback."""
    averages: dict[int, str] = field(default_factory=dict)
    """Stage -> hash of the average whose update leads to `step`; empty if there is none."""
    holders: tuple[str, ...] = ()
    """Peer ids of the replicas that held these averages."""
    clip_factor: float = 1.0
    """The factor by which the averages are multiplied. Changes of view keep all three fields for replicas that are
    behind."""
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
    """The number of Byzantine voters that the run tolerates. It stays the same for the whole run."""
    tickets: dict[str, str] = field(default_factory=dict)
    """Ticket -> peer id of the only participant that has a stage by it."""
    receipts: dict[int, bytes] = field(default_factory=dict)
    """Index of a member -> its signed receipt for `work`. A member that has seen other work signs none."""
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
    """The manifests of the newest checkpoints of a sealed run, the newest last."""
    groups: tuple[tuple[str, str], ...] = field(default=(), metadata=ADDED)
    """Peer id and group of the assigned participants whose certificates name a site or a delegate, in order."""
    held_before: tuple[Holding, ...] = field(default=(), metadata=ADDED)
    """The layers that keys and groups have had in the runs that this one resumes. The first decision sets it."""
    above_share: tuple[tuple[str, tuple[int, ...]], ...] = field(default=(), metadata=ADDED)
    """Keys and groups that begin with more than their allowed share of the model, and the stages that the owner has
    given them. They get no other stages. The first decision sets it."""
    convicted: tuple[str, ...] = field(default=(), metadata=ADDED)
    """Peer ids of those whose work was proven wrong, the newest last. Only a pardon lets them take part again."""
    evidence: tuple[Evidence, ...] = field(default=(), metadata=ADDED)
    """The evidence against the members that this decision adds to `convicted`. All work of the step under way is
    discarded then."""
    omitted_details: bytes = field(default=b"", metadata=ADDED)
    """Digest of the details, if they are not here: `record` is then their `summary`, and there are no receipts."""
    thin: Thin | None = field(default=None, metadata=ADDED)
    """Set only in a head, where it replaces the fields that grow. No part of the protocol acts on a head."""
    signed_whole: bool = field(default=False, metadata=ADDED)
    """Whether its voters have signed all fields at once; see `steps/migrations/whole_decisions.py`."""
    level: int = field(default=FIRST_LEVEL, metadata=ADDED)
    """This and the next field are signed, and have no effect; see `actors.migrations.levels`."""
    level_order: LevelOrder | None = field(default=None, metadata=ADDED)
    best: BestStep | None = field(default=None, metadata=ADDED)
    """The step with the lowest validation loss, with `train.keep_best` or `train.patience`; see `best_error`."""
    pardons: tuple[Pardon, ...] = field(default=(), metadata=ADDED)
    """The newest one of each member that the owner has pardoned."""
    changes: tuple[Change, ...] = field(default=(), metadata=ADDED)
    """All changes of the run's settings and all skips of samples, the newest last; see `steering_rules.py`."""
    reserved: tuple[int, ...] = field(default=(), metadata=ADDED)
    """The stages that no contributor gets. With any, the run is open. It stays the same for the whole run."""
    losses: bytes = field(default=b"", metadata=ADDED)
    """The losses by which a spike is recognised, with `train.max_spike_rollbacks` (`remembered_losses.py`)."""
    load_signs: LoadSigns = field(default=(), metadata=ADDED)
    """How the commit moves the balancing biases of a mixture of experts. It is part of the update."""
    postpones_snapshot: bool = field(default=False, metadata=ADDED)
    """Whether the snapshot that is due at `step` is left out for its cost; see `save_costs.py`."""
    postpones_checkpoint: bool = field(default=False, metadata=ADDED)
    """Whether the checkpoint that its interval asks for at `step` is left out for its cost."""
    adds_snapshot: bool = field(default=False, metadata=ADDED)
    """Whether `step` gets a snapshot although none is due; see `snapshot_schedule.py`."""

    def pardoned_until(self, peer: str) -> int:
        """Return the `step_id` up to which no evidence counts against a participant; -1 without a pardon."""
        return next((pardon.step_id for pardon in self.pardons if pardon.peer == peer), -1)

    def newly_convicted(self, before: Decision) -> list[str]:
        """Return the peers that are convicted in this decision, and were not in an earlier one."""
        return [peer for peer in self.convicted if peer not in before._convicted]

    def is_barred(self, peer: str) -> bool:
        """Whether a participant is removed for a lie or for wrong work."""
        return peer in self.liars_removed or peer in self._convicted

    @cached_property
    def _convicted(self) -> frozenset[str]:
        """`convicted` as a set: an open run convicts thousands over the months, and callers ask about each."""
        return frozenset(self.convicted)

    def is_plausible(self, stages: int) -> bool:
        """Whether this can be a decision of a run with this many stages."""
        if len(self.losses) > _MAX_LOSS_BYTES or not is_released_level(self.level, self.level_order):
            return False
        peers = self.roster.each("members", "peer_id")
        ordered = all(map(lt, peers, peers[1:], strict=False))
        placed = all(0 <= stage < stages for stage in set(self.roster.each("members", "stage")))
        seated = list(self.committee) == sorted({peer for peer in self.committee if _has(peers, peer)})
        return bool(self.members) and ordered and placed and seated and plausible_rollbacks(self.rollbacks)

    @cached_property
    def view(self) -> CommittedView:
        """The view that decides the next slot."""
        groups = partial(_group_by_peer, self.tickets, self.groups)
        contributors = partial(contributors_of, self.reserved, self.tickets, self.groups)
        return CommittedView(
            self.view_number, self.members, frozenset(), self.liars, self.committee, self.leader, groups, contributors
        )

    @cached_property
    def contributors(self) -> frozenset[str]:
        """The peer ids of all that an open run has ever given a stage as contributors; see `contributors.py`."""
        return contributors_of(self.reserved, self.tickets, self.groups)

    @cached_property
    def group_by_peer(self) -> dict[str, str]:
        """Peer id -> group, of those that are in one. A ticket of a group is written `group/voucher`."""
        return _group_by_peer(self.tickets, self.groups)

    @cached_property
    def stages_by_group(self) -> dict[str, set[int]]:
        """Group -> all stages that its peers have been assigned."""
        stages: dict[str, set[int]] = {}
        for peer, group in self.group_by_peer.items():
            stages.setdefault(group, set()).update(self.assignments.get(peer, ()))
        return stages

    @cached_property
    def holdings_before(self) -> Holdings:
        """`held_before`, with what keys have brought along into their present groups."""
        holdings = Holdings(self.held_before)
        if not self.held_before:
            return holdings
        for peer, group in self.group_by_peer.items():
            if layers := holdings.of(peer):
                holdings.add(peer, group, layers)
        return holdings

    @property
    def work(self) -> dict[str, tuple[int, ...]]:
        """Peer id -> the microbatches that it has counted in the committed step."""
        counted = self.record.work if self.record is not None else {}
        return {member.peer_id: counted[member.name] for member in self.members if member.name in counted}

    # Roster, details and head

    @cached_property
    def roster(self) -> Roster:
        """The fields in `ROSTER`, encoded. Calling `follow` first reuses the encoding of unchanged fields."""
        return NO_ROSTER.with_values(vars(self))

    @property
    def has_details(self) -> bool:
        """Whether record and receipts are whole, if it has any."""
        return not self.omitted_details

    @cached_property
    def details(self) -> Details | None:
        """Record and receipts; None if it commits no step, or they are omitted."""
        return Details(self.record, self.receipts) if self.record is not None and self.has_details else None

    @cached_property
    def head(self) -> Decision:
        """This decision without roster and details: what all members get, and voters sign.

        Holders and sources become bitmaps over the members, so the head grows by only two bits for each member.
        """
        if self.thin is not None:
            return replace(self, thin=replace(self.thin, change=None, details=b""))
        short = self.without_details()
        holders = self.holders
        holder_bits = b""
        if all(map(lt, holders, holders[1:], strict=False)):  # else bits would not restore their order
            peers = self.roster.each("members", "peer_id")
            holding = set(holders)
            holder_bits = to_marks([peer in holding for peer in peers])
            holders = tuple(sorted(holding.difference(peers)))
        record = short.record
        source_names = set(short.record.sources if short.record is not None else ())
        sources = to_marks([member.name in source_names for member in self.members]) if source_names else b""
        thin = Thin(self.roster.digest, self.roster.nbytes, holder_bits, sources)
        return replace(
            short, record=record and replace(record, sources=[]), holders=holders, thin=thin, **NO_ROSTER.values
        )

    def with_roster(self, roster: Roster) -> Decision:
        """Return the decision of which this is the head, without its details."""
        assert self.thin is not None
        values = roster.values
        holders = self.holders
        record = self.record
        if self.thin.holders:
            held = compress(roster.each("members", "peer_id"), from_marks(self.thin.holders))
            holders = tuple(sorted((*held, *holders)) if holders else held)
        if record is not None:
            sources = compress(roster.each("members", "name"), from_marks(self.thin.sources))
            record = replace(record, sources=list(sources))
        return replace(self, record=record, holders=holders, thin=None, **values).remember(roster=roster)

    def with_details(self, details: Details) -> Decision:
        """Return this decision with the given details. Its digest shows whether they are its own."""
        whole = replace(self, record=details.record, receipts=details.receipts, omitted_details=b"")
        return whole.remember(details=details, **self._remembered("roster", "view"))

    def without_details(self) -> Decision:
        """Return this decision as members without a vote have it, without its details. It keeps its digest."""
        if self.details is None or self.signed_whole:
            return self
        short = replace(self, record=summary(self.details.record), receipts={}, omitted_details=self.details.digest)
        return short.remember(**self._remembered("roster", "view", "head", "digest"))

    def as_kept(self) -> Decision:
        """Return a copy for long keeping, without the details and the view's tables, which take the most memory."""
        return replace(self.without_details()).remember(**self._remembered("roster", "head", "digest"))

    def follow(self, before: Decision) -> None:
        """Reuse an earlier decision's cached roster, view and contributors, as far as they are unchanged."""
        if "roster" not in vars(self):
            self.remember(roster=before.roster.with_values(vars(self)))
        if self.view == before.view:
            self.remember(view=before.view)
        if self.reserved and self.roster is before.roster:
            self.remember(**before._remembered("contributors"))

    def follow_view(self, before: Decision) -> tuple[list[Voter], list[Voter]]:
        """Return the members that have left and joined since an earlier decision. Both must have sorted members.

        If few have changed, this view's lookup tables are derived from the earlier view's.
        """
        gone, come = self.roster.exchanged(before.roster, "members")
        if self.view is not before.view and len(gone) + len(come) < len(self.members) / 2:
            self.view.follow(before.view, gone, come)
        return gone, come

    def __getstate__(self) -> dict[str, object]:
        """Pickle only the fields, so that a driver does not receive the cached properties."""
        return {name: vars(self)[name] for name in self.__dataclass_fields__}

    def remember(self, **properties: object) -> Decision:
        """Set cached properties to the values that they would get; returns this decision."""
        vars(self).update(properties)
        return self

    def _remembered(self, *names: str) -> dict[str, object]:
        return {name: vars(self)[name] for name in names if name in vars(self)}

    @cached_property
    def digest(self) -> bytes:
        """The hash that represents the decision in signatures."""
        is_old = self.signed_whole and self.thin is None
        return digest(replace(self, signed_whole=False) if is_old else self.head)

    def travels_whole(self, few: int = FEW) -> bool:
        """Whether the decision is sent and stored complete, and not as a head."""
        return self.signed_whole or len(self.roster) <= few

    @cached_property
    def weight(self) -> int:
        """Bytes that it takes of a message, at most; without a roster that travels apart."""
        return size_of(self if self.travels_whole() else (self.head, self.details)).weight

    @property
    def reference(self) -> str:
        """The string that identifies the decision in tickets: `slot:digest`."""
        return f"{self.slot}:{self.digest.hex()}"


def _has(ordered: Sequence[str], peer: str) -> bool:
    place = bisect_left(ordered, peer)
    return place < len(ordered) and ordered[place] == peer


def _group_by_peer(tickets: dict[str, str], groups: tuple[tuple[str, str], ...]) -> dict[str, str]:
    return {peer: ticket.partition("/")[0] for ticket, peer in tickets.items()} | dict(groups)


NO_ROSTER = Roster.empty(Decision, ROSTER)


@dataclass(frozen=True)
class UnusableCheckpoint:
    """Why a participant cannot use a checkpoint."""

    reason: str
    damaged: bool = True
    """Whether the checkpoint is damaged. False: the store failed, so the checkpoint itself may be whole."""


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
    """Whether the participant's corpus and tokenizer are the run's."""
    config_hash: str
    """Hash of what all participants of a run must agree on."""
    last_order: int = -1
    """Number of the last order that it has followed; -1 for none."""
    unreachable: tuple[str, ...] = ()
    """Members that it cannot reach."""
    parameter_hash: str = ""
    """The hash of the parameters that it holds; empty while an update is under way."""
    snapshots: tuple[int, ...] = ()
    """Commits of its stage that are on its disk, or that it can fetch from the disk of another node."""
    newest_checkpoint: tuple[int, int] = NO_CHECKPOINT
    """Timeline and commit of the newest checkpoint that it knows of."""
    restoring: bool = False
    """Whether the participant is loading the step's state from its disk or a checkpoint."""
    unusable_checkpoints: dict[str, UnusableCheckpoint] = field(default_factory=dict)
    """Timeline/commit of checkpoints that it could not read -> why."""
    spare: bool = False
    """Whether the participant is a spare, which gets no microbatches as long as other replicas of its stage do."""
    timeline: int = 0
    """The newest timeline that it knows of."""
    last_plan: PlanNumber = (0, 0, 0)
    """The newest plan of the step that it has followed."""
    routes: RouteTable = field(default_factory=RouteTable)
    """The routes of `last_plan`. A new leader continues with the newest plan that a member knows."""
    held_before: tuple[Holding, ...] = ()
    """In view 0: what the participant knows of `Decision.held_before`."""
    earlier: PackedWork | None = None
    """In a long round: what it has counted in the steps that are complete. `counted` then has only the others."""
    earlier_losses: tuple[float, ...] = ()
    """The loss of each of these steps."""
    averaged: Attempt | None = None
    """How far it has got with an average that can be resumed."""

    @cached_property
    def earlier_counted(self) -> dict[int, float]:
        """The microbatches in `earlier` -> the loss of their step."""
        if (earlier := self.earlier) is None:
            return {}
        indices = (index for indices in earlier.work.values() for index in indices)
        return {index: self.earlier_losses[index // earlier.microbatches] for index in indices}

    @property
    def all_counted(self) -> set[int]:
        """The training microbatches of the round whose gradient its shards hold."""
        return self.counted.keys() | self.earlier_counted.keys()
