"""What a participant reports to its driver and to `tessera status`: events, and the state of the mesh."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from actors.run_events.base import RunEvent, Severity
from actors.steps.consensus.commit_record import CommitRecord, StepProfile
from actors.steps.consensus.proof import ProvenDecision
from sharding.config import CodecConfig
from sharding.plan.steering import Change


@dataclass(frozen=True)
class LinkStatus:
    """One link, as the participant that answers sees it."""

    peer: str
    """Name of the other participant."""
    up: bool
    state: str
    """dialing, direct, punched (through both routers), relayed, degraded (it does not answer), broken or lost."""
    rtt_ms: float | None
    """Smoothed round trip of pings in milliseconds."""
    loss: float | None
    """Share of the packets that were sent again; None if the system does not say it."""
    bytes_per_s: float
    """The bytes per second in both directions together, in the last seconds."""
    sent_bytes: int
    received_bytes: int


@dataclass(frozen=True)
class ParticipantStatus:
    """One participant, as the one that answers sees it."""

    name: str
    stage: int
    state: str
    """joining (not ready yet), active, draining, suspect, dead or left."""
    first_layer: int
    """First decoder block of its stage."""
    last_layer: int
    """One past the last decoder block of its stage."""
    embedding: bool
    head: bool
    parameters: int
    """Number of parameters that it holds."""
    share: float
    """The participant's part of all parameters of the model."""
    tokens_per_s: float
    """Measured throughput of its shards."""
    address: str
    data_ok: bool
    """Whether it can read the run's corpus. If not, it originates no microbatches."""
    incarnation: int = 0
    """A number that goes up with every new record of the participant: after a restart, a refutation or a change."""
    rtt_ms: float | None = None
    """Smoothed round trip of the answering participant's probes."""
    view: str = ""
    """The last view hash that it sent, 16 hex digits; empty if it has sent none."""
    suspected_by: tuple[str, ...] = ()
    """Names of the members that suspect it."""
    devices: str = ""
    """The devices that its shards compute on, and their dtype; empty until they are built."""
    role: str = ""
    """What it is called if it is not there to compute; see `PlacementPolicy.role_of`."""


@dataclass(frozen=True)
class VoteStatus:
    """One vote of the committed view, as the participant that answers sees it."""

    name: str
    peer_id: str
    generation: int
    """Number of the process that has the vote."""
    lost: str
    """Why this voter cannot vote now; empty if it can."""
    is_guest: bool = False
    """Whether it has come with a ticket."""


@dataclass(frozen=True)
class ContributorStatus:
    """A machine of an open run's contributor that has a stage."""

    name: str
    account: str
    """The account that all machines of one contributor share."""
    stage: int
    is_member: bool = False
    """Whether it computes. Before that, it fetches the state of its stage."""
    is_convicted: bool = False


@dataclass(frozen=True)
class GroupShare:
    """The most that a group has ever held, in this run and those that it resumes."""

    share: float
    """The group's fraction of the model's parameters."""
    group: str
    """A site or a delegate; else the names of its members, or the beginning of its id."""
    limit: float
    """`layout.max_model_share`."""


@dataclass(frozen=True)
class Event:
    """Something that a user should know; see `actors.run_events`."""

    time: float
    """Unix time in seconds."""
    kind: str
    participant: str
    detail: str
    """One sentence for people."""
    data: dict[str, Any] = field(default_factory=dict)
    """The typed fields of its `RunEvent`, as plain values for programs."""
    name: str = ""
    """Class of its `RunEvent`."""
    severity: str = Severity.DETAIL

    @classmethod
    def of(cls, event: RunEvent, time: float, participant: str) -> Event:
        """Return a run event as `participant` reports it."""
        return cls(
            time, event.kind, participant, event.sentence, event.fields(), type(event).__name__, str(event.severity)
        )


class RunPhase(StrEnum):
    """How far the run is at one participant."""

    STARTING = "starting"
    TRAINING = "training"
    SERVING = "serving"
    """The phase that replaces `TRAINING`, in a run that only answers requests."""
    PAUSED = "paused"
    """No step can be committed now."""
    FINISHED = "finished"
    STOPPED = "stopped"
    """A user has ended the run."""
    LEFT = "left"
    """The run continues without this participant."""
    FAILED = "failed"


class Cause(StrEnum):
    """The reason why a run makes no progress. Causes that are listed earlier often lead to the later ones."""

    HEAD = "head"
    """Ray's head does not renew a participant's lease."""
    DISK = "disk"
    QUORUM = "quorum"
    STORE = "store"
    """Checkpoints or the corpus cannot be read or written."""
    STAGE = "stage"
    """No member has the state of some stage."""
    PAUSE = "pause"
    """The leader waits for another reason."""
    SHARDS = "shards"
    """A member waits for its own devices."""
    MEMBER = "member"
    """Another member's work is awaited."""
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Standstill:
    """No step has been committed for clearly longer than usual."""

    seconds: float
    cause: Cause
    detail: str
    """The cause for people, with names."""


@dataclass(frozen=True)
class PollAnswer:
    """A participant's answer to its driver's poll: the news since the last poll."""

    phase: RunPhase
    failure: str = ""
    """Why the run failed, in one sentence; empty otherwise."""
    records: tuple[CommitRecord, ...] = ()
    events: tuple[tuple[int, Event], ...] = ()
    """Each with its number."""
    damaged_checkpoint: tuple[int, int] | None = None
    """Timeline and commit of the checkpoint that the run could not begin with because it is damaged."""
    decisions: tuple[ProvenDecision, ...] = ()
    stage: int = -1
    """The stage that the participant serves or fetches; -1 if it has none yet."""
    is_member: bool = False
    """Whether it is in the committed view."""
    view: int = -1
    """The number of its committed view; -1 before it has one."""
    is_at_fault: bool = False
    """Whether it has failed with an error of its own, and not with the whole run."""
    standstill: Standstill | None = None

    @property
    def has_news(self) -> bool:
        """Whether it has anything but the phase."""
        return bool(self.records or self.events or self.decisions)


@dataclass(frozen=True)
class AwaitedStatus:
    """What a paused club of labs waits for. If it names nobody, it waits for its trustees' word."""

    disks: dict[int, tuple[str, ...]]
    """Stage -> the names of absent members, any of which may have steps that the run would otherwise give up."""
    for_checkpoint: tuple[str, ...]
    """The names of absent members that have key shares or files of the checkpoint from which the run continues."""


@dataclass(frozen=True)
class MeshStatus:
    """The state of the whole run, as one participant sees it."""

    run_id: str
    phase: RunPhase
    step: int
    """The step under way."""
    total_steps: int
    commit: int
    """The run's newest commit, also while this participant still fetches it."""
    observer: str
    """Name of the participant that answered."""
    failure: str
    """Why the run failed, in one sentence; empty otherwise."""
    participants: tuple[ParticipantStatus, ...]
    links: tuple[LinkStatus, ...]
    """Links of the participant that answered."""
    events: tuple[Event, ...]
    """Newest events of this participant, oldest first; bounded."""
    refused: dict[str, int]
    """Number of refused handshakes, frames and messages by reason."""
    view: str = ""
    """Hash of the answering participant's view, 16 hex digits: equal where the views are."""
    health: int = 0
    """Lifeguard's local health score of the answering participant: 0 is well, 8 is the worst."""
    beyond: tuple[str, ...] = ()
    """Names of members that became silent together, so that a network partition is likely."""
    split: tuple[str, ...] = ()
    """Names of members whose view has been different from this one for long."""
    paused: str = ""
    """Why no step is committed now; empty while steps are committed."""
    committed_view: int = -1
    """Number of the committed view; -1 before there is one."""
    votes: tuple[VoteStatus, ...] = ()
    """The voters of that view: all its members, or its committee."""
    latest: CommitRecord | None = None
    """The newest committed step; None before the first."""
    profiles: dict[str, StepProfile] = field(default_factory=dict)
    """Participant name -> what it spent its time on in the newest steps together."""
    codec: CodecConfig | None = None
    """How tensors travel between stages."""
    view_decision: str = ""
    """`Decision.reference` of the newest change of view, for tickets; empty if none is known."""
    processor_waits: dict[str, float] = field(default_factory=dict)
    """Name of a participant of this site whose machine is short of processors -> share of the time that it waits."""
    round_losses: dict[int, float] = field(default_factory=dict)
    """Step -> loss, of the steps that are complete in the round of local steps under way. They are not committed."""
    quorum: int = 0
    """How many of `votes` a decision needs."""
    largest_share: GroupShare | None = None
    """The largest share of a group; None before the run has begun."""
    non_voters: tuple[VoteStatus, ...] = ()
    """The members of the committed view that are not in its committee."""
    convicted: tuple[str, ...] = ()
    """Names of those that were removed for wrong work."""
    disputes: tuple[tuple[str, ...], ...] = ()
    """Names of replicas that have computed different results, where no third one could decide."""
    authority: str = ""
    """`authority_id` of the run's owner; empty if the participant does not say."""
    traits: tuple[str, ...] = ()
    """Words by which an extension in the participant describes the run to its own code in a driver or a command."""
    shows_details: bool = True
    """Whether `tessera status` shows commits, views and votes without `--verbose`."""
    stages: int = 0
    """The number of stages, with those that nobody serves now."""
    away: dict[str, int] = field(default_factory=dict)
    """Name -> stage, of those that were given a stage and cannot be reached now."""
    without_stage: tuple[str, ...] = ()
    """Names of those that are connected and wait for a stage."""
    checkpoint: tuple[int, int] | None = None
    """Timeline and commit of the newest checkpoint that a decision names."""
    has_begun: bool = False
    """Whether the participant knows a decision of the run."""
    convicted_peers: tuple[str, ...] = ()
    """The peer ids of `convicted`, in the same order."""
    step_id: int = 0
    """Timeline and step as one number, as a pardon names them."""
    without_stand_in: tuple[int, ...] = ()
    """The stages with at most one replica that no member of another stage may take over, because of the share limit."""
    copies: tuple[int, ...] = ()
    """If members keep the checkpoints: for each stage, how many people who are present have it in the newest one."""
    copies_commit: int = 0
    """The commit of that checkpoint."""
    snapshot_commit: int = field(default=-1, kw_only=True)
    """On a Ray cluster: the newest commit of which some node has a snapshot for each stage; -1 without one."""
    has_outlasted_warning: bool = field(default=False, kw_only=True)
    """On a Ray cluster: whether a warned stage has saved `commit` in a snapshot, from which a newcomer can go on."""
    fewest_people: int = 0
    """The fewest groups that together have held every layer; 0 if even all of them have not."""
    relays: tuple[str, ...] = ()
    """The address of each `tessera relay` to which the observer is attached."""
    changes: tuple[Change, ...] = ()
    """The decided changes of settings, and the skips of samples."""
    config_hash: str = ""
    """The hash of the settings that all participants share, which an order of `tessera set` names."""
    not_steerable: str = ""
    """Why `tessera set` cannot change the run now; empty if it can."""
    contributors: tuple[ContributorStatus, ...] = ()
    """In an open run: those that are present, and those that are convicted."""
    revoked: tuple[str, ...] = ()
    """In an open run: the names that the owner has revoked."""
    without_driver_s: float = 0.0
    """The seconds since a driver has last polled the observer; 0 while it has one."""
    is_open: bool = False
    """Whether strangers may contribute."""
    round_work: dict[str, int] = field(default_factory=dict)
    """In an open run: name -> its credited microbatches in the round that `latest` ends."""
    liars: int = 0
    """`consensus.liars`."""
    tolerated_liars: int = 0
    """How many liars the committed view tolerates: none if it has too few voters for `liars`."""
    awaited: AwaitedStatus | None = None
    """What the leader of a paused club of labs waits for."""
    has_one_owner: bool = False
    """Whether all participants are those of the user who has started the run, and nothing is sealed."""
    has_removed_voters: bool = False
    """Whether the committed view has members whose removal the owner has signed. `votes` leaves them out."""
    standstill: Standstill | None = None
    """For how long and why the run stands still; None while it goes on."""
    model_dtype: str = "fp32"
    """The dtype in which the codec `dense` sends by default."""
