"""The *sender rules*: for each class of message, a check of who may send it, and of what it may claim.

`Dispatcher` applies a message's rule before any part sees it. A rule returns what is wrong, or an empty string. A
message that breaks its rule changes nothing, and its sender is reported.

No honest participant breaks a rule, whatever it has missed. What depends on the newest decision or on other messages is
checked where it is used: votes by `PaxosInstance`, decisions by `DecisionCheck`, states and averages by their hashes.

Most rules check that a sender has its place on a microbatch's route, or that its figures are within the bounds of
`rounds/record_bounds.py`. In a round of local steps, microbatches are numbered through the round, and a message lists
them as bitmaps or, if the round is long, as `PackedWork`. `RULES`, near the end, maps each message to its rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any

from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus import leader_messages as leading
from actors.steps.consensus import membership_messages as membership
from actors.steps.consensus import messages as voting
from actors.steps.consensus.bitmaps import is_below
from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.consensus.schema import Message
from actors.steps.direct import messages as direct
from actors.steps.pipeline import messages as pipeline
from actors.steps.recovery import checkpoint_messages as durability
from actors.steps.recovery import transfer_messages as transfer
from actors.steps.rounds.record_bounds import MAX_TEXT, are_counts, is_packed_work, is_profile
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from sharding.extensions import Hook

Rule = Callable[[StepContext, str, Any], str]
"""(Context, sender, message) -> what is wrong; empty if nothing is."""


def _report(context: StepContext, report: MemberReport) -> str:
    if not are_counts([report.tokens_per_s]):
        return f"it computes {report.tokens_per_s} tokens/s"
    if report.earlier is not None and not _is_own_work(context, report.earlier, len(report.earlier_losses)):
        return "its microbatches are not those of a round"
    return indices_error(context, report.counted)


def _is_own_work(context: StepContext, packed: PackedWork, steps: int) -> bool:
    """Whether `packed` has the microbatches of a single replica, in a round of this many steps."""
    setup = context.setup
    return len(packed.names) == 1 and packed.fits(min(steps, setup.averaging.interval), setup.num_microbatches, 1)


def indices_error(context: StepContext, indices: Iterable[int], purpose: Purpose = Purpose.TRAIN) -> str:
    """Return which of these microbatches does not exist; empty if all do."""
    setup = context.setup
    validations = setup.codec_steps.most_validations(setup.train.validation_microbatches)
    count = setup.most_microbatches if purpose is Purpose.TRAIN else validations
    wrong = [index for index in indices if not 0 <= index < count]
    return f"there is no microbatch {wrong[0]}" if wrong else ""


def _reports(context: StepContext, sender: str, message: Any) -> str:
    return _report(context, message.report)


def _ready(context: StepContext, sender: str, message: leading.ReadyToCommit) -> str:
    """Check that the figures in a `ReadyToCommit` are possible, since the leader copies them into the commit."""
    if not are_counts([message.tokens_per_s]):
        return f"it computes {message.tokens_per_s} tokens/s"
    if any(not 0 <= boundary < context.last_stage for boundary in message.traffic.boundary):
        return "it sent something over a boundary that does not exist"
    sent = (*message.traffic.boundary.values(), message.traffic.averaging, message.traffic.control)
    sent += (message.traffic.direct,)
    if not (are_counts(sent) and is_profile(message.profile) and len(message.parameter_hash) <= MAX_TEXT):
        return "its figures are impossible"
    if len(message.probed_by) > len(context.view.members):
        return "it names more members than the run has"
    if message.packed is not None and not _is_own_work(context, message.packed, context.setup.averaging.interval):
        return "its microbatches are not those of a round"
    if not message.tally.is_plausible(len(message.all_counted) * context.setup.train.microbatch_size // 2):
        return "it has margins of more pairs than it has counted"
    tokens = len(message.all_counted) * context.setup.tokens_per_microbatch
    if message.named_sums and not message.named_sums.is_plausible(context.setup.model.balanced_layers, tokens):
        return "its metrics or the loads of its experts are impossible"
    return indices_error(context, message.counted)


def _averages(context: StepContext, sender: str, message: leading.StartAveraging) -> str:
    """Check that only a stage's own replicas average it: whoever gets all its averages can compute its parameters."""
    for stage, group in message.groups.items():
        serving = {member.peer_id for member in context.view.replicas(stage)}
        if not serving.issuperset(group) or len(set(group)) < len(group):
            return f"it lets others average than those that serve stage {stage}"
    return "" if _is_round(context, message) else "its microbatches are not those of a round"


def _is_round(context: StepContext, order: leading.StartAveraging) -> bool:
    """Whether an order's length and microbatches fit the round.

    Replicas weight their part by the round's length, so it must be that of the microbatches, which they sign.
    """
    setup = context.setup
    if order.step < 0 or not context.is_local(order.step):
        return order.length == 1 and not order.has_local_steps
    count = order.length * setup.num_microbatches
    if not order.has_local_steps or not 0 < order.length <= setup.rounds.length(order.step):
        return False
    bitmaps = order.bitmaps or {}
    if len(bitmaps) > len(context.view.members) or not all(is_below(bitmap, count) for bitmap in bitmaps.values()):
        return False
    return order.packed is None or is_packed_work(context, order.packed, order.length)


def _glitched(context: StepContext, sender: str, message: pipeline.Glitched) -> str:
    """Check that the report of a value that is not finite names a microbatch, and rows of it, that exist."""
    microbatch = message.microbatch
    if microbatch is None:
        return ""
    rows = microbatch.origin.rows if microbatch.origin else ()
    size = context.setup.train.microbatch_size
    if len(rows) > size or not all(0 <= row < size for row in rows):
        return "it names rows that no microbatch has"
    if not 0 <= microbatch.step - context.step <= context.setup.averaging.interval:
        return "it names a step of another round"
    if microbatch.purpose is Purpose.TRAIN and microbatch.index >= context.setup.num_microbatches:
        return f"there is no microbatch {microbatch.index}"
    return indices_error(context, [microbatch.index], microbatch.purpose)


def _speed(context: StepContext, sender: str, message: leading.SpeedChanged) -> str:
    return "" if are_counts([message.tokens_per_s]) else f"it computes {message.tokens_per_s} tokens/s"


def _named(context: StepContext, sender: str, message: membership.StageRequest | membership.AdmissionRequest) -> str:
    """Check that a request has the name that the sender's certificate gives, if that is known."""
    known = context.peers.names.get(sender, message.name)
    return "" if message.name == known else f"it calls itself {message.name}"


def _joins(context: StepContext, sender: str, message: membership.AdmissionRequest) -> str:
    return _named(context, sender, message) or _report(context, message.report)


def _attests(context: StepContext, sender: str, message: membership.StateAttestation) -> str:
    """Return why an attestation is refused, or an empty string.

    Only another replica of the same stage can compare parameters.
    """
    member = context.view.member(sender)
    assigned = context.decision.assignments.get(message.peer, ())
    if sender == message.peer:
        return "it vouches for itself"
    same = member is not None and assigned[-1:] == (member.stage,)
    return "" if same else "it does not serve the stage of the participant that it vouches for"


def _served(context: StepContext, sender: str, message: durability.PartWritten | durability.StageComplete) -> str:
    served = message.stage in context.decision.assignments.get(sender, ())
    return "" if served else f"it has never served stage {message.stage}"


def _hop(context: StepContext, route: PlannedRoute, place: int) -> str:
    """Return the participant at a place of a route, where -1 is the origin; "" for a malformed route or place."""
    if not len(route.replicas) == len(route.credited) == context.setup.stages or not -1 <= place < len(route.replicas):
        return ""
    return route.origin if place < 0 else route.replicas[place]


def _forward(context: StepContext, sender: str, message: pipeline.Forward) -> str:
    if sender != _hop(context, message.route, message.stage - 1):
        return "the microbatch does not come from the participant before on its route"
    return indices_error(context, [message.index], message.purpose)


def _backward(context: StepContext, sender: str, message: pipeline.Backward) -> str:
    if sender != _hop(context, message.route, message.stage + 1):
        return "the gradient does not come from the participant after on its route"
    return indices_error(context, [message.index])


def _pipeline_done(context: StepContext, sender: str, message: pipeline.PipelineDone) -> str:
    last = context.last_stage if message.purpose is Purpose.VALIDATE else 0
    return "" if sender == _hop(context, message.route, last) else "the microbatch does not end there"


def _microbatch_done(context: StepContext, sender: str, message: pipeline.MicrobatchDone) -> str:
    """Check that the origin reports it, or the route's last participant, which does if it cannot reach the origin."""
    if sender != message.route.origin and _pipeline_done(context, sender, message):  # type: ignore[arg-type]
        return "the microbatch neither begins nor ends there"
    return indices_error(context, [message.index], message.purpose)


def _microbatch_late(context: StepContext, sender: str, message: pipeline.MicrobatchLate) -> str:
    places = (message.route.origin, *message.route.replicas)
    return "" if sender in places and message.peer in places else "the microbatch does not pass there"


RULES: dict[type[Message], Rule | None] = {
    voting.Prepare: None,
    voting.Promise: _reports,
    voting.Accept: None,
    voting.Endorsed: None,
    voting.Accepted: None,
    voting.BallotRejected: None,
    voting.Decided: None,
    voting.DecisionRequest: None,
    voting.DetailsRequest: None,
    voting.DetailsAnswer: None,
    leading.Heartbeat: None,
    leading.LabsAwaited: None,
    leading.Plan: None,
    leading.StartAveraging: _averages,
    leading.ResendOrder: None,
    leading.ReportUpdate: _reports,
    leading.ReadyToCommit: _ready,
    leading.SpeedChanged: _speed,
    leading.AveragingStalled: None,
    membership.StageRequest: _named,
    membership.LeaveRequest: None,
    membership.AdmissionRequest: _joins,
    membership.StateAttestation: _attests,
    membership.RemoveVoters: None,
    membership.RequestDenied: None,
    membership.Abort: None,
    membership.ChangeSettings: None,
    pipeline.Forward: _forward,
    pipeline.Backward: _backward,
    pipeline.PipelineDone: _pipeline_done,
    pipeline.MicrobatchDone: _microbatch_done,
    pipeline.MicrobatchLate: _microbatch_late,
    pipeline.Glitched: _glitched,
    pipeline.PartFailed: None,
    pipeline.NotFiniteReceived: None,
    GradientSlice: None,
    direct.LinkStatus: None,
    direct.PartReady: None,
    direct.LoanRequest: None,
    direct.ShareRequest: None,
    direct.Loan: None,
    transfer.StateRequest: None,
    transfer.StateOffer: None,
    transfer.ChunkRequest: None,
    transfer.StateChunk: None,
    transfer.ChunkPage: None,
    transfer.ChunkUnavailable: None,
    transfer.StateMismatch: None,
    transfer.WeightsRequest: None,
    transfer.WeightsOffer: None,
    transfer.WeightsUnavailable: None,
    durability.PartWritten: _served,
    durability.StageComplete: _served,
    durability.CheckpointAnnounced: None,
    durability.StillSaving: None,
    durability.SaveOwed: None,
    durability.Stopping: None,
    durability.HandingOver: None,
    durability.Halted: None,
    durability.SaveOrdered: None,
    durability.Validated: None,
    durability.StoreAccess: None,
}
"""Message class -> its rule; None if it asks for something, or if what it says is checked elsewhere."""


_EXTENSION_RULES: Hook[Mapping[type[Message], Rule | None]] = Hook("actors.steps", "message_hooks", "RULES")


@cache
def all_rules() -> Mapping[type[Message], Rule | None]:
    """Return `RULES` with those of all extensions. Its keys are all messages of the step protocol."""
    return {kind: rule for rules in (RULES, *_EXTENSION_RULES.all()) for kind, rule in rules.items()}


def order_rule(fits: Callable[[leading.StartAveraging], bool]) -> Rule:
    """Return the rule of `StartAveraging`, with `RoundKind.fits` of the round under way."""

    def rule(context: StepContext, sender: str, order: leading.StartAveraging) -> str:
        wrong = _averages(context, sender, order)
        if not wrong and order.has_local_steps and not fits(order):
            return "its microbatches are not those of a round"
        return wrong

    return rule
