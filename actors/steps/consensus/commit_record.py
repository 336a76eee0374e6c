"""The record of what a committed step did: its loss, tokens, traffic, and where each participant's time went.

The leader builds a `CommitRecord` from the members' reports, and proposes it as part of the decision. It is the only
source for the report, the metrics, `status` and the progress display. A *flowing* round is an open run's round of local
steps, in which a lost microbatch is dropped instead of repeated. `ADDED` marks fields that a later release has added
(see `schema.py`).

A record has one of three forms:

- An ordinary step has `counted`, and neither `local_steps` nor `round`.
- A whole round of local steps, as it is decided, has `local_steps`, and its `counted` is empty.
- `single_steps` cuts such a record into one for each step, which has `counted` and `round`. Users get these.

A replica has *counted* a microbatch once it has added its gradient. Within a round, microbatches are *numbered
through*: with 8 in a step, number 19 is microbatch 3 of the round's step 2, both counted from 0.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from typing import Any

from actors.steps.consensus.bitmaps import from_bitmap
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.round_trace import RoundTrace
from actors.steps.consensus.schema import ADDED
from sharding.plan.named_sums import Metrics
from sharding.plan.pairs import NO_TALLY, PairTally

MAX_SLICES = 512
"""The most time slices of a `StepTimeline`."""


@dataclass(frozen=True)
class Traffic:
    """Payload and header bytes that one participant sent during one step, by purpose."""

    boundary: dict[int, int] = field(default_factory=dict)
    """Boundary b (between stages b and b+1) -> bytes sent over it, both directions added by the two senders."""
    averaging: int = 0
    """Bytes of gradient slices sent to other replicas of the stage."""
    control: int = 0
    """All other bytes: plans, reports, decisions, pings."""
    direct: int = 0
    """The bytes of `boundary` and `averaging` that have taken direct links, and so bypassed the MeshActor."""


class DeviceState(StrEnum):
    """What the devices of a participant do."""

    FORWARD = "F"
    BACKWARD = "B"
    WEIGHTS = "W"
    """They compute weight gradients apart from the backward pass."""
    UPDATE = "U"
    """They update the parameters, or export the gradient."""
    AVERAGING = "A"
    """They wait for the average."""
    WAITING = "."


class LineState(StrEnum):
    """Which way tensors pass the connection of a participant."""

    SENDING = "s"
    RECEIVING = "r"
    BOTH = "b"
    IDLE = "."


@dataclass(frozen=True)
class StepTimeline:
    """What a participant did from the last decision to its report, in equal slices of time.

    All participants learn of a decision at nearly the same time, so their timelines fit together without equal clocks.

    For example, `devices="FF..BBAU"` is forward passes, a wait, backward passes, averaging, and an update or export.
    """

    slice_s: float
    devices: str
    """A `DeviceState` for each slice."""
    links: str
    """A `LineState` for each slice."""


@dataclass(frozen=True)
class StepProfile:
    """What one participant spent its time on, in seconds, from its last report to this one.

    Several shards of a participant work in step: their times are those of the slowest.
    """

    seconds: float = 0.0
    """The whole time. What no other field explains is `idle`."""
    forward: float = 0.0
    backward: float = 0.0
    optimizer: float = 0.0
    codec: float = 0.0
    """Encoding and decoding tensors between stages."""
    other: float = 0.0
    """Exporting, loading, saving and hashing gradients and state."""
    link: float = 0.0
    """The shards waited while tensors were on their way to or from this participant."""
    peers: float = 0.0
    """The shards waited for averaging and for the decision, while no tensors were on their way."""
    uplink: float = 0.0
    """Time that the emulated uplink needed for the bytes sent; 0 if it is not emulated or not limited."""
    downlink: float = 0.0
    """Time that the emulated downlink needed for the bytes received; 0 as for `uplink`."""
    arriving: dict[str, float] = field(default_factory=dict)
    """Name of a sender -> time in which a tensor from it had arrived in part; only the few longest."""
    flops: float = 0.0
    """Floating-point operations of the microbatches computed."""
    peak_flops: float = 0.0
    """FLOP/s that the devices reach at most, together."""
    peak_memory: int = 0
    """Most bytes that one shard had at any time."""
    timeline: StepTimeline | None = None
    """The timeline of the step. Only some steps have one."""
    up_bytes_per_s: float = field(default=0.0, metadata=ADDED)
    """Rate of the uplink while tensors waited for it, or `limits.up_mbps` if that is lower; 0 if neither is known."""
    down_bytes_per_s: float = field(default=0.0, metadata=ADDED)
    """The rate of the downlink, if that has set the pace at which tensors arrived; otherwise 0."""
    sending: float = field(default=0.0, metadata=ADDED)
    """The time in which tensors were on their way from this participant. Only flowing rounds have it."""
    receiving: float = field(default=0.0, metadata=ADDED)
    """The time in which tensors were on their way to this participant. Only flowing rounds have it."""

    def without_directions(self) -> StepProfile:
        """Return this profile without the figures of each direction, which only flowing rounds use."""
        return replace(self, down_bytes_per_s=0.0, sending=0.0, receiving=0.0)

    @property
    def busy(self) -> float:
        """Seconds in which the shards worked."""
        return self.forward + self.backward + self.optimizer + self.codec + self.other

    @property
    def idle(self) -> float:
        """Seconds in which the shards had nothing to do, as no microbatch was there."""
        return max(0.0, self.seconds - self.busy - self.link - self.peers)

    @property
    def load(self) -> float:
        """Share of the time in which the busiest of shards and links was in use."""
        used = max(self.busy, self.uplink, self.downlink, *self.arriving.values())
        return min(1.0, used / self.seconds) if self.seconds > 0 else 0.0

    @property
    def flops_per_s(self) -> float:
        """Achieved FLOP/s, waiting included."""
        return self.flops / self.seconds if self.seconds > 0 else 0.0

    @property
    def mfu(self) -> float | None:
        """Model FLOPs utilisation: achieved FLOP/s over those that the devices reach at most; None if unknown."""
        return self.flops_per_s / self.peak_flops if self.peak_flops > 0 else None


def add_profiles(profiles: Iterable[StepProfile]) -> StepProfile:
    """Return the profile of several steps of one participant together."""
    sums: dict[str, float] = dict.fromkeys(SUMMED, 0.0)
    arriving: dict[str, float] = {}
    peak_flops = 0.0
    peak_memory = 0
    for profile in profiles:
        for name in SUMMED:
            sums[name] += getattr(profile, name)
        for sender, seconds in profile.arriving.items():
            arriving[sender] = arriving.get(sender, 0.0) + seconds
        peak_flops = profile.peak_flops or peak_flops
        peak_memory = max(peak_memory, profile.peak_memory)
    return StepProfile(**sums, arriving=arriving, peak_flops=peak_flops, peak_memory=peak_memory, timeline=None)


WAITS = ("link", "peers")
WORK = ("forward", "backward", "optimizer", "codec", "other")
SUMMED = ("seconds", *WORK, *WAITS, "uplink", "downlink", "flops")


@dataclass(frozen=True)
class LocalSteps:
    """The single steps of a decided round."""

    losses: tuple[float, ...]
    rates: tuple[float, ...]
    """Learning rates."""
    microbatches: int
    """The number of microbatches of each step."""
    counted: dict[str, bytes]
    """Participant name -> bitmap of the microbatches that it counted, numbered through the round."""
    packed: PackedWork | None = field(default=None, metadata=ADDED)
    """The packed work that takes the place of `counted` in a long round."""
    flows: bool = field(default=False, metadata=ADDED)
    """Whether the round has flowed, so that a stage has counted each microbatch at most once."""
    trace: RoundTrace | None = field(default=None, metadata=ADDED)
    """What it takes to compute a flowing round again; None if the leader does not know all of it."""


@dataclass(frozen=True)
class FaultEntry:
    """What a contributor has lately cost the run; see `shared/fault_record.py`."""

    peer: str
    name: str
    fault: str
    """The name of the `Fault` for which it is suspended, or of its newest one."""
    strike_ages: tuple[int, ...]
    """How many rounds ago its newest faults were."""
    rounds: int
    """The length of its newest suspension; 0 if it has had none."""
    returns_in: int
    """The number of rounds from this one to the first in which it may work again; negative if that has passed."""
    is_suspended: bool
    suspensions: int = 0
    """The number of its suspensions since it has last had no entry."""


@dataclass(frozen=True)
class CommitRecord:
    """One decided step. In a decision it may be a whole round of local steps; users get its `single_steps`."""

    step: int
    """0-based number of the step; the parameters after it are commit step + 1."""
    commit: int
    """Number of the parameters after the decision was applied. A validation-only closing step keeps the number."""
    loss: float | None
    """Mean training loss in nats per token over all microbatches; None when the step only validates."""
    grad_norm: float | None
    """Global gradient norm before clipping. Of a round, that of the averaged difference; its steps have none."""
    clip_factor: float
    """What the averaged gradient is multiplied with; 1 where nothing is clipped."""
    lr: float
    """Learning rate of the update."""
    tokens: int
    """Trained tokens."""
    seconds: float
    """Wall-clock duration on the leader, plan to decision."""
    validation_loss: float | None
    """Mean held-out loss of the parameters *before* this step's update (commit `step`), where the plan asked for it."""
    leader: str
    """Name of the participant that led the step."""
    counted: dict[str, list[int]]
    """Participant name -> microbatch indices whose gradient it counted."""
    hashes: dict[str, str]
    """Participant name -> hash of its parameters before the update; equal within a stage."""
    throughput: dict[str, float]
    """Participant name -> measured tokens/s of its shards (forward and backward)."""
    boundary_bytes: dict[int, int]
    """Boundary -> bytes over it in both directions during the step, all senders added."""
    averaging_bytes: int
    """Gradient slices sent between replicas, all participants added."""
    control_bytes: int
    """All other bytes between participants."""
    sources: list[str] = field(default_factory=list)
    """Names of the participants that have the run's corpus."""
    stages: dict[str, int] = field(default_factory=dict)
    """Name -> stage that it served in this step, of all who had a part in it."""
    slot: int = 0
    """Number of the decision; changes of view have numbers, too."""
    view: int = 0
    """Number of the view that decided."""
    era: int = 0
    """Rollbacks of the run before this commit, that is, its timeline counted from the run's first one."""
    work_seconds: float = 0.0
    """The part of `seconds` until every stage had counted every microbatch; the rest is averaging and agreement."""
    profiles: dict[str, StepProfile] = field(default_factory=dict)
    """Participant name -> what it spent its time on; of many participants only those with the highest load."""
    local_steps: LocalSteps | None = field(default=None, metadata=ADDED)
    """The single steps; only in the record of a whole round, whose `counted` is empty."""
    round: tuple[int, int] | None = field(default=None, metadata=ADDED)
    """The round's first step, and the commit that ends it; only in a single step of a round."""
    tally: PairTally = field(default=NO_TALLY, metadata=ADDED)
    """The margins of a preference-tuning run. Those of a whole round are in its last step."""
    validation_tally: PairTally = field(default=NO_TALLY, metadata=ADDED)
    """The margins that belong to `validation_loss`."""
    set_losses: tuple[float, ...] = field(default=(), metadata=ADDED)
    """With `train.objective=teach`, the three losses whose mean is `validation_loss`; see `SCORED_SETS`.
    With `train.similar_questions`, the loss of the leak follows."""
    dropped_tokens: int = field(default=0, metadata=ADDED)
    """The planned tokens that a flowing round has not counted. Like `tokens`, it is the mean over the stages."""
    max_attention_logit: float | None = field(default=None, metadata=ADDED)
    """The largest attention logit that was measured, if any. All steps of a round have that of the round."""
    codec_learned: bool = field(default=False, metadata=ADDED)
    """Whether the codecs learn from this flowing round. Of its single steps, the last one says so."""
    standing_by: tuple[tuple[str, float], ...] = field(default=(), metadata=ADDED)
    """Some contributors that get no work because of their links, each with the bytes/s of its slower direction."""
    thin_downlinks: tuple[str, ...] = field(default=(), metadata=ADDED)
    """The contributors in `standing_by` whose slower direction is the downlink."""
    faults: tuple[FaultEntry, ...] = field(default=(), metadata=ADDED)
    """The contributors with recent faults, the gravest first. Of a round's single steps, the last one has them."""
    metrics: Metrics = field(default=(), metadata=ADDED)
    """Auxiliary losses, reported values and the loads of experts. All steps of a round have the round's means."""
    direct_bytes: int = field(default=0, metadata=ADDED)
    """The bytes of `boundary_bytes` and `averaging_bytes` that have taken direct links, bypassing the MeshActor."""

    @property
    def flows(self) -> bool:
        """Whether this is the record of a whole flowing round."""
        return self.local_steps is not None and self.local_steps.flows

    @property
    def work(self) -> dict[str, tuple[int, ...]]:
        """Participant name -> the microbatches that it counted; those of a round are numbered through."""
        if self.local_steps is None:
            return {name: tuple(indices) for name, indices in self.counted.items()}
        if self.local_steps.packed is not None:
            return self.local_steps.packed.work
        return {name: from_bitmap(bitmap) for name, bitmap in self.local_steps.counted.items()}

    def single_steps(self) -> list[CommitRecord]:
        """Return a record for each step of a round; for any other record, itself.

        The steps share time and bytes equally. The first has the validation, and the last the profiles. All have the
        hashes of the parameters with which the round began.
        """
        local = self.local_steps
        if local is None:
            return [self]
        length = len(local.losses)
        work = self.work
        counted: list[dict[str, list[int]]] = [{name: [] for name in work} for _ in range(length)]
        for name, indices in work.items():
            for index in indices:
                counted[index // local.microbatches][name].append(index % local.microbatches)

        def part(total: int, place: int) -> int:
            """Return one step's share of a total. The integer shares of all steps add up to the total exactly."""
            return total * (place + 1) // length - total * place // length

        return [
            replace(
                self,
                step=self.step + place,
                commit=self.step + place + 1,
                loss=local.losses[place],
                grad_norm=None,
                lr=local.rates[place],
                tokens=part(self.tokens, place),
                dropped_tokens=part(self.tokens + self.dropped_tokens, place) - part(self.tokens, place),
                seconds=self.seconds / length,
                work_seconds=self.work_seconds / length,
                validation_loss=self.validation_loss if place == 0 else None,
                validation_tally=self.validation_tally if place == 0 else NO_TALLY,
                set_losses=self.set_losses if place == 0 else (),
                tally=self.tally if place == length - 1 else NO_TALLY,
                codec_learned=self.codec_learned and place == length - 1,
                counted=counted[place],
                boundary_bytes={boundary: part(sent, place) for boundary, sent in self.boundary_bytes.items()},
                averaging_bytes=part(self.averaging_bytes, place),
                control_bytes=part(self.control_bytes, place),
                profiles=self.profiles if place == length - 1 else {},
                faults=self.faults if place == length - 1 else (),
                local_steps=None,
                round=(self.step, self.commit),
            )
            for place in range(length)
        ]

    def to_dict(self) -> dict[str, Any]:
        """Return plain nested dictionaries and lists, for JSON. Some optional fields are left out while unset."""
        values = {name: value for name, value in asdict(self).items() if getattr(self, name) not in (NO_TALLY, ())}
        if not self.dropped_tokens:
            del values["dropped_tokens"]
        if not self.direct_bytes:
            del values["direct_bytes"]
        if not self.codec_learned:
            del values["codec_learned"]
        if self.max_attention_logit is None:
            del values["max_attention_logit"]
        return values
