"""The orders that a slot's leader sends to the members, and their answers.

In an undisturbed step, the leader sends a `Plan` (who computes which microbatch), then `StartAveraging`, and each
member answers `ReadyToCommit`. An *order* is one of these two messages of the leader. Orders are numbered, and an
answer repeats slot, ballot and number, so that stale answers are recognised. A replica has *counted* a microbatch once
its gradient is in the replica's sum. The other messages report liveness, changes and stalls.

Some fields serve only one situation:

- With local steps, one `StartAveraging` ends a *round* of several steps. Its work travels as `bitmaps`, or as `packed`
  in a long round. An open run's round may be *flowing*: lost microbatches are dropped instead of repeated.
- In a large mesh, each member gets only its own *part* of an order, with bitmaps in the place of lists of peers.
- If the replicas' reports have not matched, the average is repeated as a *signed round*, to find who is wrong.
- In a *closing step*, the run's last, nothing is averaged, and members only report.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

from actors.steps.consensus.bitmaps import from_bitmap
from actors.steps.consensus.commit_record import StepProfile, Traffic
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.flow_orders import FlowAverage
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import Attempt, PlanNumber, RouteTable, SlowLink
from actors.steps.consensus.schema import Message, SlotMessage
from actors.steps.consensus.signed_sum import SignedSum
from sharding.plan.named_sums import NO_SUMS, NamedSums
from sharding.plan.pairs import NO_TALLY, PairTally


@dataclass(frozen=True)
class Heartbeat(SlotMessage):
    """From the leader to all members, at regular intervals."""

    from_leader = True

    slot: int
    ballot: int
    number: int
    """The number of its last order; 0 if it has given none."""
    wants_reports: bool
    """The leader is stuck, and needs to know what members hold."""
    steps_down: bool = False
    """Another member should lead: it may reach members that this leader misses."""


@dataclass(frozen=True)
class LabsAwaited(Message):
    """From the paused leader of a club of labs to all who are here, with each heartbeat: what the run lacks.

    If it names nobody, the state is gone, and only the trustees can order the run back to a checkpoint.
    """

    members_only = True

    disks: dict[int, tuple[str, ...]]
    """Stage -> the peers, any of which may have a commit that the run would otherwise give up."""
    for_checkpoint: tuple[str, ...] = ()
    """The peers that have key shares or files of the checkpoint from which the run continues."""


@dataclass(frozen=True)
class ResendOrder(SlotMessage):
    """To the leader: its last order did not arrive."""

    slot: int
    ballot: int


@dataclass(frozen=True)
class PackedRows:
    """Rows of a `RouteTable` as bytes: the leader encodes each once, although it goes to a member of each stage."""

    plans: tuple[PlanNumber, ...]
    """Rows name their plan by its place here."""
    train: bytes
    validate: bytes
    repeats: bytes = b""
    """The longer rows of microbatches that are repeated on another route; see `PlannedRoute.holders`."""


@dataclass(frozen=True)
class Plan(SlotMessage):
    """From the leader to all members: who computes which microbatches. It replaces earlier orders."""

    slot: int
    ballot: int
    number: int
    step: int
    routes: RouteTable
    """The routes of all microbatches of one step that are not done. Those that an earlier plan has chosen continue."""
    workers: tuple[str, ...]
    """Members that compute in this step."""
    reset: tuple[str, ...]
    """Workers that must discard what they counted in this step, as another replica has counted some of it, too."""
    slow_links: tuple[SlowLink, ...] = ()
    """Links that routes avoid. Later leaders do the same."""
    slow_workers: dict[str, float] = field(default_factory=dict)
    """Workers that have held up this step -> their estimated tokens/s."""
    idle: bytes | None = None
    """In a member's part of a plan (`cut_orders.py`), in place of `workers`: a bitmap of the other members."""
    rows: PackedRows | None = None
    """The packed rows that a member's part has in place of the rows of `routes`."""
    opens_round: bool = False
    """Whether it is the first plan of a round of local steps, so that its routes meet only the common weights."""
    drops_averages: bool = False
    """Whether the attempts so far were wrong, so that none of their chunks may be kept."""


@dataclass(frozen=True)
class StartAveraging(SlotMessage):
    """From the leader to all members: all microbatches are counted, so average. In a closing step, only report."""

    after_update = True

    slot: int
    ballot: int
    number: int
    step: int
    groups: dict[int, tuple[str, ...]]
    """Stage -> replicas that average."""
    counted: dict[str, tuple[int, ...]]
    """Peer id -> exactly the microbatches that it must have counted."""
    signed: bool = False
    """Replicas sign their sums, because their last reports did not match."""
    length: int = 1
    """Steps of the round."""
    bitmaps: dict[str, bytes] | None = None
    """With local steps, these take the place of `counted`."""
    weights: dict[int, tuple[int, ...]] | None = None
    """Stage -> how much of the average each replica of its group adds, where their uplinks differ."""
    absent: bytes | None = None
    """In a member's part (`cut_orders.py`), in place of `groups`: a bitmap of the other replicas of its stage."""
    packed: PackedWork | None = None
    """The packed work that takes the place of `bitmaps` in a long round."""
    attempts: dict[int, Attempt] | None = None
    """If averages can be resumed: stage -> the attempt that it begins, or goes on with."""
    validated: tuple[float, ...] = ()
    """The losses of the round's validation, if no plan has had them. Averaging moves the replicas' weights, so the next
    leader could not validate again."""
    flow: FlowAverage | None = None
    """What it also needs in a flowing round, whose stages need not have counted every microbatch."""

    @property
    def has_local_steps(self) -> bool:
        """Whether it ends a round of local steps."""
        return self.bitmaps is not None or self.packed is not None

    @property
    def gaps(self) -> dict[int, bytes]:
        """Stage -> a bitmap of the microbatches that it lacks. It is empty if no stage may lack any."""
        return self.flow.gaps if self.flow else {}

    def weights_of(self, stage: int) -> tuple[int, ...]:
        """Return the weights of a stage; none for equal ones."""
        return (self.weights or {}).get(stage, ())

    def attempt_of(self, stage: int) -> Attempt | None:
        """Return the attempt of a stage; None if any later order ends its average."""
        return (self.attempts or {}).get(stage)

    @cached_property
    def work(self) -> dict[str, tuple[int, ...]]:
        """Peer id -> exactly the microbatches that it must have counted, numbered through the round."""
        if self.packed is not None:
            return self.packed.work
        if self.bitmaps is None:
            return self.counted
        return {peer: from_bitmap(bitmap) for peer, bitmap in self.bitmaps.items()}


@dataclass(frozen=True)
class ReadyToCommit(SlotMessage):
    """To the leader: the sender holds its stage's average, and could apply it."""

    is_answer = True

    slot: int
    ballot: int
    number: int
    average_hash: str
    """The hash of the average; empty in a closing step."""
    sum_of_squares: float
    """The sum of squares of the stage's averaged gradient; equal on all replicas."""
    parameter_hash: str
    """The hash of the parameters before the update."""
    counted: tuple[int, ...]
    tokens_per_s: float
    traffic: Traffic
    """Bytes that the sender has sent since its last report."""
    profile: StepProfile = field(default_factory=StepProfile)
    """What it has spent its time on since then."""
    receipt: bytes = b""
    """The receipt for the work that the order names; empty if the sender has seen something else."""
    sums: tuple[SignedSum, ...] = ()
    """One signed sum for each chunk of the average, in a signed round."""
    snapshots: tuple[int, ...] = ()
    """In a signed round: commits of its stage that are on its disk."""
    signed: SignedSum | None = None
    """If voters may lie: its signature of the average."""
    passes: int = 0
    """With local steps: a sum of checksums of the counted microbatches, each with the plan that sent it. Stages have
    equal totals if all have counted the same pass of each microbatch."""
    tally: PairTally = NO_TALLY
    """The margins of the counted microbatches, on the last stage of a preference-tuning run."""
    packed: PackedWork | None = None
    """The packed work that takes the place of `counted` in a long round."""
    sketches: tuple[tuple[float, ...], ...] = ()
    """From a founder in a flowing round: the sketches of the codecs' sums; see `flowing/codec_sums.py`."""
    attention_logit: float = 0.0
    """The largest attention logit that the sender has measured in this step or round; 0 if none."""
    loss_sums: tuple[float, ...] = ()
    """On the last stage of an exact round with contributors: the sum of the sender's losses in each step."""
    probed_by: tuple[str, ...] = ()
    """In a flowing round: the suspended replicas whose trial slices have reached the sender."""
    named_sums: NamedSums = NO_SUMS
    """The named sums of the counted microbatches."""

    @property
    def all_counted(self) -> tuple[int, ...]:
        """The microbatches that the sender has counted, in whichever form they came."""
        return self.counted if self.packed is None else next(iter(self.packed.work.values()), ())


@dataclass(frozen=True)
class SpeedChanged(SlotMessage):
    """To the leader, within a round of local steps: the sender has become faster or slower."""

    is_answer = True

    slot: int
    tokens_per_s: float


@dataclass(frozen=True)
class AveragingStalled(SlotMessage):
    """To the leader: averaging has stalled, as these replicas have not sent their part."""

    slot: int
    ballot: int
    number: int
    missing: tuple[str, ...]
    final: int = 0
    """How many of the first chunks the sender could resume with."""


@dataclass(frozen=True)
class ReportUpdate(SlotMessage):
    """To the leader: the sender's report has changed, or does not match an order."""

    slot: int
    ballot: int
    report: MemberReport
    averaging: int = 0
    """Number of an order to average whose round takes long, but advances; 0 for none."""
