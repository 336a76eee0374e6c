"""What the parts of the step protocol share at one participant.

The protocol consists of many *parts*, each with one job. All get the same `StepContext`. It has the Paxos instance, the
timers, the policies that extensions may replace, and several records: what the shards hold, what is known of peers, the
leader's plan, and the saved states. Parts also act through it: `send` and `notify` append effects to `out`, which
`StepProtocol.handle` returns.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from actors.run_events.base import RunEvent
from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.decision import NO_CHECKPOINT, Decision, Equivocation, SignedProposal, UnusableCheckpoint
from actors.steps.consensus.details import KeptDetails
from actors.steps.consensus.flow_orders import FlowState
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.messages import Decided
from actors.steps.consensus.missed_decisions import History, answer
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber, RouteTable
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision
from actors.steps.consensus.room import RunShape
from actors.steps.consensus.timeline import step_id, timeline_of
from actors.steps.shared.absence_policy import AbsencePolicy
from actors.steps.shared.arrays import Chunk, Float32, KeptGradient
from actors.steps.shared.custody_policy import CustodyPolicy
from actors.steps.shared.effects import Effect, Failed, Notify, Send
from actors.steps.shared.endpoints import Endpoint
from actors.steps.shared.events import LeaveOverdue
from actors.steps.shared.fault_record import FaultRecord
from actors.steps.shared.hooks import Hooks
from actors.steps.shared.known_copies import KnownCopies
from actors.steps.shared.measured_speeds import MeasuredSpeeds
from actors.steps.shared.offloads import Offloads
from actors.steps.shared.placement_policy import PlacementPolicy
from actors.steps.shared.policies import CheckFindings, MeshPolicy, RecoveryRules, TensorPaths, TrustPolicy
from actors.steps.shared.round_lengths import has_local_steps
from actors.steps.shared.save_costs import SaveCosts
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.shard_jobs import Payload, Purpose
from actors.steps.shared.spikes import LossHistory
from actors.steps.shared.timers import AdaptiveTimeouts
from checkpoint.format.best_step import BestStep
from checkpoint.states.snapshot_folder import MAX_ROUNDS
from sharding.plan.named_sums import LoadSigns

T = TypeVar("T")

LARGE_ANSWER_BYTES = 16 << 10
"""An answer of this size is not repeated at once. A newcomer asks everybody again whenever one of its links forms."""
MAX_GONE = 256
"""Participants that are remembered after they have gone. What decisions say about them stays: see `room.py`."""
MAX_REASON = 2000
"""Characters of the reason for the end of a run that others are told."""


@dataclass(frozen=True)
class PendingUpdate:
    """A decided average that is being applied, or was applied last."""

    commit: int
    """The commit of the parameters afterwards."""
    average: Float32 | KeptGradient
    clip_factor: float
    hashes: tuple[bytes, ...]
    """The hashes of the average's chunks, as in `CompletedAverage`."""
    replicas: int
    """Number of replicas that made it."""
    length: int = 1
    """Steps that it commits."""
    codec_learns: bool = True
    """See `Decision`."""
    codes: tuple[Chunk, ...] = ()
    """See `CompletedAverage`."""
    load_signs: LoadSigns = ()
    """See `Decision`."""


@dataclass
class HeldParameters:
    """What this participant's shards hold. Written by the parts that fill them: `StageState`, `StateFetcher`,
    `LocalSnapshots`, `WeightFetcher`."""

    commit: int = -1
    """Commit of the parameters in the shards; -1 for none."""
    parameter_hash: str = ""
    applying: PendingUpdate | None = None
    """An update on its way into the shards."""
    built: bool = False
    """Whether there are shards to put a state into."""
    loading: bool = False
    """Whether something that was fetched from other replicas is on its way into the shards."""
    restoring: bool = False
    """Whether a state is on its way from the local disk or the checkpoint store into the shards."""
    is_abandoned: bool = field(default=False, kw_only=True)
    """Whether a rollback has given up the commit that is being applied or loaded."""
    data_ok: bool = False
    """Whether this participant has the run's corpus and tokenizer."""
    reads_tokens: bool = False
    """See `ShardsReady`."""
    initial: bool = True
    """Whether the shards were built with the values of commit 0."""
    lacks_weights: bool = False
    """Whether they cannot be built until frozen weights are fetched."""
    hashing: bool = False
    """Whether `parameter_hash` is still being computed, beside the step. It is empty meanwhile."""
    hash_requests: int = field(default=0, kw_only=True)
    """The number of the newest `HashParameters`."""
    hash_wanted_until: float = field(default=float("-inf"), kw_only=True)
    """See `parameter_hashes`, which says when the hash of a stage's only replica stays empty."""
    is_fresh: bool = field(default=True, kw_only=True)
    """Whether the shards have neither restored a state nor been up to date since they were built."""
    row_steps: frozenset[int] = field(default=frozenset(), kw_only=True)
    """The steps for which this participant has the rows of a live source. Written by `RowArrival`."""
    applied: PendingUpdate | None = field(default=None, kw_only=True)
    """The decided update that has just led to `commit`, while the parts hear of that."""
    endpoint: Endpoint | None = field(default=None, kw_only=True)
    """See `ShardsReady`, also for the next field."""
    why_no_endpoint: str = field(default="", kw_only=True)


@dataclass
class KnownPeers:
    """What is known of other participants. Written by the dispatcher; `generations` by `JoinerCheck`, `stores` by
    `DecisionLog`, `stopping` by `RunStop`."""

    reachable: set[str] = field(default_factory=set)
    """Peers that can be reached, and this participant itself."""
    capacities: dict[str, int] = field(default_factory=dict)
    """See `PeerUp`."""
    presumed: set[str] = field(default_factory=set)
    """Reachable ones whose link has not formed yet; see `PeerUp`."""
    gone: dict[str, str] = field(default_factory=dict)
    """Peers that the mesh holds dead, or that left -> why."""
    ended: set[str] = field(default_factory=set, kw_only=True)
    """The peers in `gone` whose process is known to have ended. The others may only be frozen, or cut off."""
    names: dict[str, str] = field(default_factory=dict)
    """Names of peers, for messages: those that are not in the committed view, too."""
    tickets: dict[str, str] = field(default_factory=dict)
    """Tickets with which peers have come, by their certificates; none for those that the owner has invited itself."""
    generations: dict[str, int] = field(default_factory=dict)
    """Newest generation of each peer that asked to be admitted."""
    slots: dict[str, int] = field(default_factory=dict, kw_only=True)
    """Reachable peer -> the slot after which it has last asked for decisions."""
    stores: dict[str, bool] = field(default_factory=dict)
    """Whether a peer can use the checkpoint store, if it has said so; see `has_store`."""
    stopping: frozenset[str] = frozenset()
    """Members that stop the run, once they are enough. A leader then begins no more steps."""
    answered: dict[str, tuple[int, int | None, float]] = field(default_factory=dict)
    """Peer -> slot and view of its last request for decisions that had a large answer, and when that was sent."""
    groups: dict[str, str] = field(default_factory=dict)
    """The site or delegate in each certificate that was seen; empty for none."""
    heard_at: dict[str, float] = field(default_factory=dict, kw_only=True)
    """Reachable peer -> when its last message has come."""

    def forget(self, peer: str) -> None:
        """Drop all about a peer that has gone. If it returns, it is announced again."""
        for known in (self.capacities, self.gone, self.names, self.tickets, self.generations, self.stores):
            known.pop(peer, None)
        self.groups.pop(peer, None)
        self.ended.discard(peer)

    def holder(self, peer: str) -> str:
        """Return who controls a peer: a guest's group, or else its ticket; the peer itself if it has no ticket.

        One ticket, a group of tickets or a delegate can bring several keys, which all have the same *holder*.
        """
        if peer not in self.tickets:
            return peer
        return self.groups.get(peer) or self.tickets[peer].partition("/")[0]


@dataclass
class FollowedPlan:
    """The leader's orders, as far as they were followed. Written by `PlanFollower`."""

    last_order: tuple[int, int, int] = (0, 0, 0)
    """Slot, ballot and number of the newest order that was followed."""
    last_plan: tuple[int, int, int] = (0, 0, 0)
    """Slot, ballot and number of the step's newest plan."""
    routes: dict[tuple[Purpose, int], PlannedRoute] = field(default_factory=dict)
    """Microbatches that were not done when that plan was made -> their route. If cut, only the leader has all."""
    workers: frozenset[str] = frozenset()
    """Members that serve their stage in this step."""
    interrupted: set[str] = field(default_factory=set)
    """Peers that were unreachable at some time since that plan, so that their microbatches may be lost."""
    losses: tuple[float, ...] = ()
    """See `RouteTable`, also for the next field."""
    validated: tuple[float, ...] = ()
    first: int = -1
    """See `RouteTable`, also for the next field."""
    validates: bool = False
    reported: ReadyToCommit | None = None
    """The last `ReadyToCommit` that this participant has sent."""
    flow: FlowState | None = field(default=None, kw_only=True)
    """How far a flowing round has got; None before its first plan, and in any other step."""

    @property
    def first_index(self) -> int | None:
        """A training microbatch of the plan, which tells its step; None if it has none."""
        own = (
            index for (purpose, index), route in self.routes.items() if purpose is Purpose.TRAIN and not route.holders
        )
        return next(own, self.first if self.first >= 0 else None)

    def is_current(self, key: tuple[Purpose, int], route: PlannedRoute) -> bool:
        """Whether a microbatch has this route by the newest plan, or by a later one that is not known here yet."""
        return route.plan > self.last_plan or self.routes.get(key) == route


@dataclass
class SavedStates:
    """Snapshots and checkpoints that are known here. Written by `LocalSnapshots` and `CheckpointSaver`."""

    snapshots: frozenset[tuple[int, int]] = frozenset()
    """(Timeline, commit) of the stage's states on the local disk."""
    newest_checkpoint: tuple[int, int] = NO_CHECKPOINT
    """Timeline and commit of the newest checkpoint."""
    failed_checkpoint: tuple[int, int] = NO_CHECKPOINT
    """The newest checkpoint that a participant could not write."""
    unusable_checkpoints: dict[tuple[int, int], UnusableCheckpoint] = field(default_factory=dict)
    """Checkpoints that could not be read here -> why."""
    listed_checkpoints: tuple[tuple[int, int], ...] = ()
    """Checkpoints of this run that were in the store when it was last listed, without those that have diverged."""
    listed_at: float = -math.inf
    """When the store was last listed."""
    orders: int = 0
    """How often a leader has ordered a checkpoint anew."""
    before_retry: set[int] = field(default_factory=set, kw_only=True)
    """The commits that get a checkpoint before their steps are tried again. Written by `PartFailures`."""
    manifests: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """The newest sealed checkpoints that members have announced -> hash of the manifest."""
    older_manifests: dict[tuple[int, int], bytes] = field(default_factory=dict, kw_only=True)
    """The checkpoints before those of `manifests` that this member keeps in its own folder. A rollback can name one of
    them again."""
    validated: tuple[int, float] = field(default=(-1, math.inf), kw_only=True)
    """The `step_id` and the loss of the newest validation that the leader has told of."""
    assigned: tuple[int, int] = field(default=NO_CHECKPOINT, kw_only=True)
    """The newest checkpoint whose writers are chosen."""
    announced: tuple[int, int] = field(default=NO_CHECKPOINT, kw_only=True)
    """The newest checkpoint that was announced to a member which has no store to look for it."""
    copies: KnownCopies = field(default_factory=KnownCopies, kw_only=True)
    """The snapshots on all nodes of a Ray cluster."""
    costs: SaveCosts = field(default_factory=SaveCosts, kw_only=True)
    """What saves cost the training, as this member has measured it."""


@dataclass
class ThisProcess:
    """How this process was started. `Departure` notes that it leaves, and `Interruption` sets `is_interrupted`."""

    memory: int = 0
    """Bytes that this machine has for a stage; 0: not known."""
    spare: bool = False
    """Whether it follows its stage without working, as long as others work."""
    restart_count: int = 0
    """Processes of the same generation before this one."""
    has_copied_vote: bool = False
    """Whether its stored vote is from a copied or restored folder, so that it may be an old one."""
    leaving: bool = False
    """Whether this participant wants to leave the run."""
    overdue: LeaveOverdue | None = field(default=None, kw_only=True)
    """How far it has saved its stage, once it cannot wait for a successor any longer."""
    is_interrupted: bool = False
    """Whether it is about to be killed. It then lets no further step be committed with its work."""


@dataclass
class DecisionTimes:
    """When decisions came, as far as is known here. Written by `DecisionLog`; `round_ends_by` by `RunStop`."""

    decided_at: float = 0.0
    """When the previous step was decided."""
    changed_step: int = 0
    """Step in which members or assignments last changed."""
    changed_at: float = 0.0
    stage_lost_at: dict[int, float] = field(default_factory=dict)
    """Stage -> when its last reachable member was lost, until a step is committed. Written by `EmptyStages`."""
    member_lost_at: dict[str, float] = field(default_factory=dict, kw_only=True)
    """Unreachable peer that was a member in this step -> since when. Written by `EmptyStages`."""
    fetch_ends_by: dict[int, float] = field(default_factory=dict, kw_only=True)
    """Stage that no founder holds -> until when one may fetch it from contributors. Written by the `TrustPolicy`."""
    step_s: float = field(default=0.0, kw_only=True)
    """About how long a step takes."""
    halted_in: int = field(default=-2, kw_only=True)
    """The newest decision after which the leader has told this member that it begins no step."""
    round_ends_by: float = math.inf
    """In a stop: when a round of local steps is given up, so that time is left for the last checkpoint."""


@dataclass
class StepContext:
    """What the parts of one participant share. Each record inside it names the parts that write it; others read it.

    Its methods come in four groups: facts about the step under way (`step`, `ready`, `is_local`), who is missing
    (`lost_votes`, `has_quorum`), the leader's plan (`adopt_plan`, `own_routes`), and actions (`send`, `notify`,
    `fail`).

    Several methods depend on the kind of run. With local steps, the unit of work is a *round* of several steps, and
    `step` is its first. With a committee or in a large mesh, orders are *cut*: each member gets only its own routes. In
    an open run, a round may be *flowing*, so that lost microbatches are dropped instead of repeated.
    """

    setup: StepSetup
    me: Voter
    paxos: PaxosInstance
    proofs: DecisionProofs
    timeouts: AdaptiveTimeouts
    speeds: MeasuredSpeeds = field(default_factory=MeasuredSpeeds)
    process: ThisProcess = field(default_factory=ThisProcess)
    held: HeldParameters = field(default_factory=HeldParameters)
    peers: KnownPeers = field(default_factory=KnownPeers)
    plan: FollowedPlan = field(default_factory=FollowedPlan)
    saved: SavedStates = field(default_factory=SavedStates)
    times: DecisionTimes = field(default_factory=DecisionTimes)
    now: float = 0.0
    finished: bool = False
    """Whether the closing decision is known."""
    failed: str = ""
    """Why the run ended here; empty while it has not."""
    everyone: Hooks = field(default_factory=Hooks)
    """Calls a hook on all parts of this participant."""
    proposals: dict[int, SignedProposal] = field(default_factory=dict)
    """Ballot -> the first signed proposal that was seen in this slot. Written by `equivocations.see`."""
    proven_liars: dict[str, Equivocation] = field(default_factory=dict)
    """Leaders that have made two proposals with one ballot -> the proof. Written by `equivocations.see`."""
    out: list[Effect] = field(default_factory=list)
    """Effects of the event that is being handled."""
    inbox: list[tuple[object, Payload]] = field(default_factory=list)
    """Messages to this participant itself, handled within the same event."""
    ignored: Counter[str] = field(default_factory=Counter)
    """Messages that changed nothing, by reason."""
    kept_details: KeptDetails = field(default_factory=KeptDetails)
    """The kept details of decisions, written by `DecisionLog`."""
    change_order: ChangeOrder | None = field(default=None, kw_only=True)
    """The owner's change of settings that no decision has yet. Written by `SettingChanges`."""
    losses: LossHistory = field(default_factory=LossHistory, kw_only=True)
    """The losses of the newest steps. Written by `SettingChanges`."""
    faults: FaultRecord = field(default_factory=FaultRecord, kw_only=True)
    """What members have cost the run, and who is suspended for it."""
    trust: TrustPolicy = field(default_factory=TrustPolicy, kw_only=True)
    checks: CheckFindings = field(default_factory=CheckFindings, kw_only=True)
    mesh: MeshPolicy = field(default_factory=MeshPolicy, kw_only=True)
    absence: AbsencePolicy = field(default_factory=AbsencePolicy, kw_only=True)
    custody: CustodyPolicy = field(default_factory=CustodyPolicy, kw_only=True)
    placement: PlacementPolicy = field(default_factory=PlacementPolicy, kw_only=True)
    recovery: RecoveryRules = field(default_factory=RecoveryRules, kw_only=True)
    """Extensions may replace these policies when they are built; see `policies.py`."""
    paths: TensorPaths = field(default_factory=TensorPaths, kw_only=True)
    """Whether tensors travel with their messages, or over direct links."""
    offloads: Offloads = field(default_factory=Offloads, kw_only=True)
    history: History = field(default=lambda slot: ())
    """Reads earlier decisions from the disk, for a peer that has missed them."""
    is_owners: Callable[[bytes, bytes], bool] = field(default=lambda body, signature: False)
    """Returns whether the run's owner has made a signature."""

    @property
    def decision(self) -> Decision:
        """The newest known decision."""
        return self.paxos.decision

    @property
    def view(self) -> CommittedView:
        """The members that decide."""
        return self.paxos.view

    @property
    def is_trusted(self) -> bool:
        """Whether the members take each other's word, and no voter is expected to lie."""
        return self.trust.takes_word and not self.setup.consensus.liars

    @property
    def awaits_stages(self) -> bool:
        """Whether a lost stage probably comes back with its newest commit."""
        return self.absence.awaits_lost_stages or (self.setup.sites_return and self.recovery.waits_for_sites)

    @property
    def orders_checkpoints(self) -> bool:
        """Whether the leader may order a checkpoint anew, since its parts may have gone with their writer's disk."""
        return self.absence.orders_checkpoints_anew or self.setup.checkpoint.is_on_nodes

    @property
    def replay_s(self) -> float:
        """How long a replica may need to apply its stored rounds again."""
        return MAX_ROUNDS * self.setup.part_host_s if self.custody.spares_disks else 0.0

    @property
    def cuts_orders(self) -> bool:
        """Whether each member gets only its part of an order."""
        return bool(self.view.committee) or self.mesh.rules.cuts_orders

    @property
    def outlasts_losses(self) -> bool:
        """Whether the round under way goes on around a lost member, as it must where somebody is always leaving.

        All replicas then share its microbatches, and averages resume. Both rest on the leader's word. Preference tuning
        keeps state for each microbatch at its replica.
        """
        is_able = not self.view.tolerated and not self.setup.train.has_pairs
        return self.mesh.rules.outlasts_losses and is_able and self.step >= 0 and self.is_local(self.step)

    @property
    def step(self) -> int:
        """The step under way; with local steps, the first of the round."""
        return self.paxos.decision.step

    @property
    def best(self) -> BestStep | None:
        """The step with the lowest validation loss, in this run and in those that it resumes."""
        return self.decision.best or self.setup.checkpoint.best_before

    @property
    def last_step(self) -> int:
        """The number of the closing step, which is also the run's last commit. Stopping early lowers it."""
        best = self.decision.best
        return best.last_commit if best is not None and best.last_commit else self.setup.steps

    def ends_early_at(self, commit: int) -> bool:
        """Whether the run stops early at a commit. The decision that makes the commit says so, so all writers agree."""
        return commit == self.last_step < self.setup.steps

    def is_local(self, step: int) -> bool:
        """Whether a round of local steps begins at a step."""
        return has_local_steps(self.setup, step) and step < self.last_step

    def place(self, index: int, purpose: Purpose = Purpose.TRAIN) -> tuple[int, int]:
        """Return the single step of a microbatch that is numbered through the round, and its index in that step."""
        if purpose is not Purpose.TRAIN:
            return self.step, index
        return self.step + index // self.setup.num_microbatches, index % self.setup.num_microbatches

    @property
    def most_microbatches(self) -> int:
        """Training microbatches of the round under way at most."""
        return self.setup.num_microbatches * self.setup.rounds.length(max(0, self.step))

    @property
    def step_id(self) -> int:
        """The `step_id` of messages about the step under way."""
        return step_id(self.timeline, max(0, self.step))

    @property
    def timeline(self) -> int:
        """The present timeline."""
        return self.setup.first_timeline + len(self.decision.rollbacks)

    def timeline_of(self, commit: int) -> int:
        """Return the timeline on which a commit of the run was made."""
        return timeline_of(self.decision.rollbacks, commit, self.setup.first_timeline)

    @property
    def ready(self) -> bool:
        """Whether the shards hold the parameters of the step under way."""
        return self.held.commit == self.step

    @property
    def has_rows(self) -> bool:
        """Whether the step under way need not wait here for a live source."""
        return not self.setup.has_live_source or self.step in self.held.row_steps or self.step >= self.last_step

    @property
    def reads_tokens(self) -> bool:
        """Whether microbatches are read beside the event loop. A changed mix may have sources that are not open yet."""
        return self.held.reads_tokens or bool(self.setup.steering)

    @property
    def rollback_candidates(self) -> tuple[int, ...]:
        """Commits of which this participant has a snapshot on the present timeline."""
        return tuple(
            sorted(commit for timeline, commit in self.saved.snapshots if self.timeline_of(commit) == timeline)
        )

    def may_exist(self, place: tuple[int, int]) -> bool:
        """Whether a checkpoint is of the present timeline, and at most of the next decision's commit."""
        timeline, commit = place
        step = max(0, self.step)
        return 0 <= commit <= step + self.setup.rounds.length(step) and timeline == self.timeline_of(commit)

    def parameters_changed(self) -> None:
        """Tell all parts whether the shards hold what the step under way needs."""
        held = self.held
        if held.is_abandoned and held.applying is None and not held.loading:
            held.is_abandoned = False
            held.commit = -1
        if self.ready:
            self.everyone.parameters_ready()
        elif self.held.applying is None:
            self.everyone.parameters_missing()

    @property
    def shape(self) -> RunShape:
        """The sizes of this run that determine what fits into its messages."""
        setup = self.setup
        interval = setup.averaging.interval
        return RunShape(setup.stages, setup.num_microbatches, setup.most_validations, setup.consensus.liars, interval)

    def packs_work(self, plain_bytes: int) -> bool:
        """Whether microbatches of the round under way travel as `PackedWork`, if they would else take this many
        bytes."""
        is_long = plain_bytes > (self.setup.plain_work_bytes if self.setup.few else 0)
        return is_long and self.step >= 0 and self.is_local(self.step)

    @property
    def last_stage(self) -> int:
        """Number of the stage with the loss."""
        return self.setup.stages - 1

    @property
    def leader(self) -> Voter:
        """The slot's leader, as far as is known here."""
        return self.paxos.leader

    def restarted_voters(self) -> set[str]:
        """Voters that have restarted without their acceptor state: their vote is lost."""
        return {voter.peer_id for voter in self.view.voting if self._has_restarted(voter)}

    def _has_restarted(self, member: Voter) -> bool:
        is_me = member.peer_id == self.me.peer_id
        generation = self.me.generation if is_me else self.peers.generations.get(member.peer_id, -1)
        return self.view.number != 0 and generation > member.generation

    def lost_votes(self) -> dict[str, str]:
        """Voters whose vote is missing -> why."""
        return self._lost(self.view.voting)

    def lost_members(self) -> dict[str, str]:
        """Members that could not vote now, whether they have a vote or not -> why."""
        return self._lost(self.view.members)

    def _lost(self, members: Iterable[Voter]) -> dict[str, str]:
        lost = {}
        for member in members:
            peer = member.peer_id
            if peer in self.view.removed:
                continue
            if self._has_restarted(member):
                lost[peer] = "restarted, and has lost its saved decisions"
            elif peer not in self.peers.reachable:
                lost[peer] = "cannot be reached"
        return lost

    @property
    def has_quorum(self) -> bool:
        """Whether enough votes can be had for a decision."""
        return self.view.voters - len(self.lost_votes()) >= self.view.quorum

    def why_no_quorum(self) -> str:
        """Say which votes are missing."""
        lost = self.lost_votes()
        names: dict[str, list[str]] = {}
        for peer, why in lost.items():
            names.setdefault(why, []).append(self.name(peer))
        reasons = "; ".join(f"{', '.join(sorted(group))} {why}" for why, group in names.items())
        here = self.view.voters - len(lost)
        return f"{here} of {self.view.voters} participants are here, and {self.view.quorum} must agree ({reasons})"

    def named(self, peer: str) -> str:
        """Return name and stage of a peer, for messages."""
        member = self.view.member(peer)
        return f"{member.name} (stage {member.stage})" if member else self.peers.names.get(peer, f"peer {peer[:12]}")

    def name(self, peer: str) -> str:
        """Return the name of a peer."""
        member = self.view.member(peer)
        return member.name if member else self.peers.names.get(peer, peer[:12])

    def names(self, peers: Iterable[str]) -> str:
        """Return names in a sentence."""
        return ", ".join(sorted(self.name(peer) for peer in peers))

    def some_of(self, peers: Sequence[str], count: int, turn: int) -> list[str]:
        """Pick `count` peers. Each participant starts at another place, and each turn takes the following ones."""
        first = zlib.crc32(self.me.peer_id.encode()) + turn * count
        return [peers[place % len(peers)] for place in range(first, first + min(count, len(peers)))]

    def without_idle_spares(self, peers: Iterable[str]) -> list[str]:
        """Return the given members that should work: spares only if no other replica serves their stage."""
        able = list(peers)
        spares = set(self.decision.spares)
        if not spares:
            return able
        stages = {peer: member.stage for peer in able if (member := self.view.member(peer)) is not None}
        served = {stage for peer, stage in stages.items() if peer not in spares}
        needed = [peer for peer in able if peer not in spares or stages.get(peer) not in served]
        return self.placement.without_last_resorts(needed)

    def adopt_plan(self, number: PlanNumber, table: RouteTable) -> None:
        """Take the routes of a plan, if it is newer. Rows that do not fit this run or this plan are ignored."""
        plan = self.plan
        if number <= plan.last_plan:
            return
        plan.last_plan = number
        plan.routes = {}
        validations = self.setup.most_validations
        most = self.most_microbatches
        plan.losses = (
            table.losses[: most // self.setup.num_microbatches] if self.setup.averaging.has_local_steps else ()
        )
        plan.validated = table.validated[:validations] if self.setup.averaging.has_local_steps else ()
        plan.first = table.first if table.first < most else -1
        plan.validates = table.validates
        plan.flow = table.flow
        stages = self.setup.stages
        for purpose, rows in ((Purpose.VALIDATE, table.validate), (Purpose.TRAIN, table.train)):
            count = most if purpose is Purpose.TRAIN else validations
            widths = (stages, 2 * stages) if purpose is Purpose.TRAIN else (stages,)
            for index, row in rows.items():
                # A row is the plan's number (3 values), the origin, and a replica for each stage. A repeated microbatch
                # also names the replica of each stage that counts it; see `RouteTable`.
                if 0 <= index < count and len(row) - 4 in widths and row[:3] <= number:
                    origin, *peers = self.view.route(row[3:])
                    route = PlannedRoute((row[0], row[1], row[2]), origin, tuple(peers[:stages]), tuple(peers[stages:]))
                    plan.routes[purpose, index] = route

    def route_table(self, routes: Mapping[tuple[Purpose, int], PlannedRoute]) -> RouteTable:
        """Return routes as they are sent, with the losses of the newest plan."""
        rows: dict[Purpose, dict[int, tuple[int, ...]]] = {Purpose.TRAIN: {}, Purpose.VALIDATE: {}}
        for (purpose, index), route in routes.items():
            rows[purpose][index] = (
                *route.plan,
                *self.view.route_indices((route.origin, *route.replicas, *route.holders)),
            )
        return RouteTable(rows[Purpose.TRAIN], rows[Purpose.VALIDATE], self.plan.losses, self.plan.validated)

    def own_routes(self) -> RouteTable:
        """Return what this participant reports of the newest plan."""
        plan = self.plan
        me = self.me.peer_id
        if not self.cuts_orders:
            return self.route_table(plan.routes)
        own = {key: route for key, route in plan.routes.items() if me == route.origin or me in route.replicas}
        return replace(self.route_table(own), first=-1 if (first := plan.first_index) is None else first)

    def notify(self, event: RunEvent) -> None:
        """Report an event to the user."""
        self.out.append(Notify(event))

    def compute(self, owner: object, values: Chunk, work: Callable[[], T], then: Callable[[T], None]) -> None:
        """Call `then` with the result of work on these values: at once if they are few, else in a later event."""
        if values.nbytes < 4 * self.setup.smallest_offloaded:
            then(work())
        else:
            self.out.append(self.offloads.start(owner, work, then))

    def ignore(self, reason: str) -> None:
        """Count a message that changed nothing."""
        self.ignored[reason] += 1

    def lose_peer(self, peer: str, reason: str, *, gone: bool) -> None:
        """Note that a peer cannot be reached, and tell all parts. `gone`: it should lose its vote."""
        if gone:
            self.peers.gone.setdefault(peer, reason)
        self.peers.reachable.discard(peer)
        self.peers.presumed.discard(peer)
        self.peers.answered.pop(peer, None)
        self.peers.slots.pop(peer, None)
        self.peers.heard_at.pop(peer, None)
        self.plan.interrupted.add(peer)
        if not self.finished:
            self.everyone.peer_lost(peer)
        if len(self.peers.gone) > MAX_GONE:
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        """Forget those that have been gone for longest, unless they still have a vote."""
        for peer in [peer for peer in self.peers.gone if self.view.member(peer) is None][:-MAX_GONE]:
            self.peers.forget(peer)
            self.speeds.forget(peer)
            self.plan.interrupted.discard(peer)
            self.everyone.peer_forgotten(peer)

    def send(self, to: str, message: object, payload: Payload = ()) -> None:
        """Send a message. Those to this participant itself are handled within the same event."""
        if to == self.me.peer_id:
            self.inbox.append((message, payload))
        else:
            self.out.append(Send(to, message, payload))

    def greet(self, peer: str, message: object) -> None:
        """Send to a peer only if that needs no new link. What all send to all would otherwise link every pair."""
        if peer not in self.peers.presumed and self.mesh.is_linked(peer):
            self.send(peer, message)

    def send_newer_decision(self, peer: str, slot: int, view_number: int | None = None) -> None:
        """Send newer decisions to a peer that knows that of `slot`, if there are any; see `DecisionRequest`."""
        if slot >= self.decision.slot:
            return
        if (last_answer := self.peers.answered.get(peer)) is not None:
            last_slot, last_view, sent_at = last_answer
            if (last_slot, last_view) == (slot, view_number) and self.now < sent_at + self.setup.heartbeat_s / 2:
                return  # see `LARGE_ANSWER_BYTES`
        message = answer(
            self.proofs, ProvenDecision(self.decision, self.proofs.newest), slot, view_number, self.history
        )
        if message.decision.weight + sum(proven.weight for proven in message.earlier or ()) >= LARGE_ANSWER_BYTES:
            self.peers.answered[peer] = (slot, view_number, self.now)
        self.send(peer, message)

    @property
    def decided(self) -> Decided:
        """The newest decision, for participants that know its view."""
        return Decided(self.decision, self.proofs.newest)

    def send_members(self, message: object) -> None:
        """Send to all members that can be reached, this one included."""
        reachable = (member.peer_id for member in self.view.members if member.peer_id in self.peers.reachable)
        for address in self.mesh.member_addresses(reachable):
            self.send(address, message)

    def pass_to_voters(self, sender: str, order: object) -> None:
        """Send the other voters an order of the run's owner, if it was given at this participant."""
        if sender != self.me.peer_id:
            return
        for voter in self.view.voting:
            if voter.peer_id != sender:
                self.send(voter.peer_id, order)

    def send_voters(self, message: object) -> None:
        """Send to all voters that can be reached, this one included."""
        if not self.view.committee:
            self.send_members(message)
            return
        for voter in self.view.voting:
            if voter.peer_id in self.peers.reachable:
                self.send(voter.peer_id, message)

    def _all_participants(self) -> list[str]:
        """Return whom to tell of the end."""
        reachable = self.peers.reachable
        members = self.view.peers
        known = sorted(reachable | members) if len(reachable) <= self.setup.max_links or members else []
        return self.mesh.abort_addresses(known)

    def fail_diverged(self, error: str, *, names_step: bool = False) -> None:
        """End a run that has no finite gradient. In its first step, the checkpoint that it began with is the cause."""
        setup = self.setup
        if setup.resumed_timeline >= 0 and self.step == setup.first_commit:
            reason = f"the parameters of the checkpoint of commit {self.step} have diverged: no gradient is finite"
            self.fail(reason, damaged_checkpoint=(setup.resumed_timeline, self.step))
        else:
            self.fail(error if names_step else f"step {self.step} was not committed: {error}")

    def fail(
        self,
        reason: str,
        *,
        stopped: bool = False,
        damaged_checkpoint: tuple[int, int] | None = None,
        alone: bool = False,
        tell: bool = True,
    ) -> None:
        """End the run here, and tell all participants why; see `Abort`. `alone`: the others may continue."""
        if self.failed:
            return
        self.failed = reason
        self.timeouts.clear()
        self.inbox.clear()
        if tell:
            for peer in self._all_participants():
                if peer != self.me.peer_id:
                    self.out.append(Send(peer, Abort(reason[:MAX_REASON], stopped, damaged_checkpoint, alone)))
        self.out.append(Failed(reason, stopped, damaged_checkpoint))
