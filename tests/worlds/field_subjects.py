"""What each field of a message is about, which says how far a contributor's word in it may be believed.

Every message class is listed here, and so is every class inside a field that is not proven. A test fails for a field
that is missing. `tests/worlds/faulty/` derives a faulty contributor from each entry.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, is_dataclass
from enum import StrEnum
from typing import Any, get_args, get_type_hints

from actors.steps.averaging import messages as averaging
from actors.steps.checks import messages as checks
from actors.steps.consensus import leader_messages as leading
from actors.steps.consensus import membership_messages as membership
from actors.steps.consensus import messages as details
from actors.steps.consensus import messages as voting
from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.commit_record import StepProfile, StepTimeline, Traffic
from actors.steps.consensus.decision import MemberReport, UnusableCheckpoint
from actors.steps.consensus.evidence import PartFinding, SignedAnswer, TwinFinding
from actors.steps.consensus.flow_orders import FlowState
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import Attempt, PlannedRoute, RouteTable
from actors.steps.consensus.schema import Message
from actors.steps.direct import messages as direct
from actors.steps.large_mesh import messages as forwarding
from actors.steps.open_run.wire import messages as open_run
from actors.steps.open_run.wire.messages import LeftOut
from actors.steps.pipeline import messages as pipeline
from actors.steps.recovery import checkpoint_messages as durability
from actors.steps.recovery import transfer_messages as transfer
from actors.steps.shared.shard_jobs import PartFailure
from checkpoint.format.holdings import Holding
from sharding.finite import Origin
from sharding.plan.named_sums import NamedSums, WeightedSum
from sharding.plan.pairs import PairTally


class Subject(StrEnum):
    """What a field is about."""

    SENDER = "sender"
    """The sender's own state, work or request. A wrong value may cost only the sender, and a figure is bounded by what
    founders have measured."""
    OTHERS = "others"
    """Other members, or the run. It counts only with a proof, a founder's own evidence, or several witnesses."""
    PROVEN = "proven"
    """The receiver checks it, with all that it contains, against a signature or a hash."""


@dataclass(frozen=True)
class Subjects:
    """The names of a class's fields, separated by spaces, for each `Subject`."""

    sender: str = ""
    others: str = ""
    proven: str = ""

    @property
    def by_field(self) -> dict[str, Subject]:
        """Field name -> its subject."""
        return {name: subject for subject in Subject for name in getattr(self, subject).split()}


FOUNDERS_MESSAGES: tuple[type[Message], ...] = (
    voting.Prepare,
    voting.Accept,
    voting.Endorsed,
    voting.Accepted,
    leading.Heartbeat,
    leading.LabsAwaited,
    leading.Plan,
    leading.StartAveraging,
    membership.ChangeSettings,
    LeftOut,
    open_run.TermsRequest,
    open_run.SumsRefused,
    open_run.CodecSums,
    durability.PartWritten,
    durability.StageComplete,
    durability.CheckpointAnnounced,
    durability.StillSaving,
    durability.SaveOwed,
    durability.Halted,
    durability.SaveOrdered,
    durability.Validated,
    durability.StoreAccess,
    direct.LinkStatus,
    direct.PartReady,
    direct.LoanRequest,
    direct.ShareRequest,
    direct.Loan,
    checks.PassSigned,
)
"""Messages that only leaders, voters or other founders send. From a contributor, none of their fields counts."""

SUBJECTS: dict[type, Subjects] = {
    # Decisions
    voting.Promise: Subjects(sender="slot ballot report", others="accepted", proven="seen signature"),
    Proposal: Subjects(others="ballot", proven="decision endorsement"),
    voting.BallotRejected: Subjects(sender="slot", others="ballot"),
    voting.Decided: Subjects(sender="abridged continues", proven="decision proof earlier"),
    voting.DecisionRequest: Subjects(sender="slot has_store view_number"),
    details.DetailsRequest: Subjects(sender="slot"),
    details.DetailsAnswer: Subjects(sender="slot", proven="packed"),
    # Reports to the leader
    leading.ResendOrder: Subjects(sender="slot ballot"),
    leading.ReportUpdate: Subjects(sender="slot ballot report averaging"),
    leading.ReadyToCommit: Subjects(
        sender="slot ballot number average_hash sum_of_squares parameter_hash counted tokens_per_s traffic profile "
        "snapshots passes tally packed sketches attention_logit loss_sums named_sums",
        others="probed_by",
        proven="receipt sums signed",
    ),
    leading.SpeedChanged: Subjects(sender="slot tokens_per_s"),
    leading.AveragingStalled: Subjects(sender="slot ballot number final", others="missing"),
    MemberReport: Subjects(
        sender="generation commit counted tokens_per_s data_ok config_hash last_order parameter_hash snapshots "
        "restoring spare timeline held_before earlier earlier_losses averaged",
        others="unreachable newest_checkpoint unusable_checkpoints last_plan routes",
    ),
    UnusableCheckpoint: Subjects(others="reason damaged"),
    RouteTable: Subjects(others="train validate losses validated first validates flow"),
    FlowState: Subjects(others="opening released is_over wants_log wants_report"),
    Holding: Subjects(sender="key group spans"),
    PackedWork: Subjects(sender="groups steps microbatches data"),
    Attempt: Subjects(sender="order length chunks"),
    Traffic: Subjects(sender="boundary averaging control direct"),
    StepProfile: Subjects(
        sender="seconds forward backward optimizer codec other link peers uplink downlink flops peak_flops "
        "peak_memory timeline up_bytes_per_s down_bytes_per_s sending receiving",
        others="arriving",
    ),
    StepTimeline: Subjects(sender="slice_s devices links"),
    PairTally: Subjects(sender="pairs correct margins"),
    NamedSums: Subjects(sender="losses values loads"),
    WeightedSum: Subjects(sender="total weight"),
    # Membership
    membership.StageRequest: Subjects(sender="slot generation preferred_stage memory config_hash spare", proven="name"),
    membership.LeaveRequest: Subjects(sender="slot generation is_urgent wants_checkpoint saved_commit"),
    membership.AdmissionRequest: Subjects(sender="slot stage report", proven="name"),
    membership.StateAttestation: Subjects(sender="slot ballot", others="peer generation commit"),
    membership.RemoveVoters: Subjects(proven="view_number voters signature"),
    membership.RequestDenied: Subjects(others="reason final"),
    membership.Abort: Subjects(sender="reason stopped alone", others="damaged_checkpoint"),
    membership.GrantPardon: Subjects(proven="pardon"),
    durability.HandingOver: Subjects(sender="slot"),
    durability.Stopping: Subjects(sender="slot reason failed", others="save"),
    # Microbatches
    pipeline.Forward: Subjects(sender="step_id index purpose stage", others="route", proven="signed"),
    pipeline.Backward: Subjects(sender="step_id index stage", others="loss route", proven="signed"),
    pipeline.PipelineDone: Subjects(sender="step_id index purpose", others="loss route tally"),
    pipeline.MicrobatchDone: Subjects(sender="step_id index purpose", others="loss route tally"),
    pipeline.MicrobatchLate: Subjects(sender="step_id index purpose", others="route peer"),
    pipeline.Glitched: Subjects(sender="step_id number error microbatch"),
    pipeline.SpoiltMicrobatch: Subjects(sender="step index purpose origin"),
    Origin: Subjects(sender="place layer is_backward rows"),
    pipeline.PartFailed: Subjects(sender="number commit place failure has_lost_state"),
    PartFailure: Subjects(sender="summary traceback"),
    pipeline.NotFiniteReceived: Subjects(sender="step_id number purpose index", others="peer"),
    open_run.PassLog: Subjects(
        sender="step_id opening process place forwards counted losses total newest_place is_cold is_closed is_void"
    ),
    PlannedRoute: Subjects(others="plan origin replicas holders"),
    # Averages
    averaging.GradientSlice: Subjects(sender="step_id slot ballot number phase chunk part", proven="signed signature"),
    averaging.PartSize: Subjects(sender="count norm steps length"),
    open_run.SlicesLate: Subjects(sender="step_id attempt", others="late"),
    open_run.SumTerm: Subjects(sender="step_id attempt chunk", proven="peer signature"),
    open_run.CodecSumsRequest: Subjects(sender="step_id average_hash piece"),
    # Checks of work
    checks.CheckRequest: Subjects(sender="step_id", others="order"),
    checks.RecordRequest: Subjects(sender="step_id", proven="order"),
    checks.Recorded: Subjects(sender="step_id boundary is_gradient", proven="order answer"),
    checks.RecordMissing: Subjects(sender="step_id", proven="order"),
    checks.CheckResult: Subjects(sender="step_id seed", others="findings other_inputs"),
    checks.PartAccusation: Subjects(others="finding"),
    checks.InputsDisputed: Subjects(),
    checks.Accusation: Subjects(proven="evidence"),
    checks.Dispute: Subjects(others="peer others of_parts in_round"),
    checks.CheckOrder: Subjects(
        sender="step_id witness seed is_routine is_unsigned", others="index route stage twin", proven="signature"
    ),
    SignedAnswer: Subjects(proven="peer step_id index stage inner_steps inputs output signature"),
    TwinFinding: Subjects(sender="twin seed own spread inner_steps", others="answer claimed", proven="signature"),
    PartFinding: Subjects(sender="witness", others="peer stage step_id", proven="signature"),
    # Envelopes
    forwarding.Relayed: Subjects(proven="author serial slot path contents repeats attempt detour signature"),
    forwarding.Spread: Subjects(
        others="level low high", proven="author serial slot common count signature first items proof"
    ),
    forwarding.Arrived: Subjects(sender="numbers"),
    # States and files
    transfer.StateRequest: Subjects(sender="commit oldest_useful"),
    transfer.StateOffer: Subjects(
        sender="part commit timeline",
        others="clip_factor replicas length codec_learns load_signs",
        proven="chunks proof",
    ),
    transfer.ChunkRequest: Subjects(sender="part commit chunk name"),
    transfer.StateChunk: Subjects(proven="part commit chunk name"),
    transfer.ChunkPage: Subjects(proven="part name chunk data"),
    transfer.ChunkUnavailable: Subjects(sender="part commit"),
    transfer.StateMismatch: Subjects(others="commit parameter_hash"),
    transfer.WeightsRequest: Subjects(),
    transfer.WeightsOffer: Subjects(others="types chunks"),
    transfer.WeightsUnavailable: Subjects(sender="lacks"),
}
"""Class of a message, or of a part of one -> what its fields are about."""


@dataclass(frozen=True)
class DeclaredField:
    """A field of a message, which may lie inside other fields."""

    message: type[Message]
    path: tuple[str, ...]
    """The names of the fields that lead to it, and its own."""
    annotation: Any
    subject: Subject

    @property
    def name(self) -> str:
        """Its name for people, such as `ReadyToCommit.traffic.averaging`."""
        return ".".join((self.message.__name__, *self.path))


def declared_fields(message: type[Message]) -> list[DeclaredField]:
    """Return all fields of a message that a contributor can send, each before those inside it.

    Raises:
        LookupError: if a field has no subject in `SUBJECTS`.
    """
    return list(_fields_of(message, message, ()))


def _fields_of(message: type[Message], kind: type, path: tuple[str, ...]) -> Iterator[DeclaredField]:
    subjects = SUBJECTS.get(kind, Subjects()).by_field
    annotations = get_type_hints(kind)
    for field in fields(kind):
        if field.name not in subjects:
            raise LookupError(f"say in {__name__} what {kind.__name__}.{field.name} is about")
        declared = DeclaredField(message, (*path, field.name), annotations[field.name], subjects[field.name])
        yield declared
        if declared.subject is not Subject.PROVEN:
            for inner in classes_in(declared.annotation):
                yield from _fields_of(message, inner, declared.path)


def classes_in(annotation: Any) -> list[type]:
    """Return the dataclasses that a type names, such as `A` and `B` for `dict[str, tuple[A, B]] | None`."""
    if isinstance(annotation, type) and is_dataclass(annotation):
        return [annotation]
    return [found for argument in get_args(annotation) for found in classes_in(argument)]
