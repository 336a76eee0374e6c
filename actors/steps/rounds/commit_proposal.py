"""Builds the commit that a leader proposes, and checks what goes into it. Pure functions.

After averaging, each member sends a `ReadyToCommit`. `prepared` has these reports by peer id, and `order` is the
`StartAveraging` that they answer. The functions have two jobs:

1. `dissenters`, `disagreement` and `contradicting` compare the reports, since replicas must commit the same average.
2. `commit_record` and `step_decision` build the proposal from them.

`record_bounds.py` bounds its figures. A *closing* decision ends the run, and commits no step.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from heapq import nlargest

from actors.migrations.levels import LAST_LEVEL
from actors.steps.consensus.bitmaps import from_bitmap, to_bitmap
from actors.steps.consensus.commit_record import CommitRecord, LocalSteps, StepProfile
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.room import MAX_PROFILES
from actors.steps.rounds.record_bounds import MAX_COUNT, MAX_TEXT
from actors.steps.shared.arrays import same_squares
from actors.steps.shared.best_step_rules import best_of_record
from actors.steps.shared.founders import founders_among
from actors.steps.shared.named_manifests import manifests_to_name
from actors.steps.shared.remembered_losses import losses_after
from actors.steps.shared.save_costs import snapshot_is_due
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.voter_choice import with_voters
from sharding.plan.named_sums import NO_SUMS, LoadSigns, Metrics, NamedSums, load_signs, step_metrics

KEPT_SENDERS = 8
"""The most senders that a profile keeps in a commit record."""
MAX_NAME_BYTES = 64
"""The longest name of such a sender. With both limits, a profile fits into `room.PROFILE`."""


def clip_factor(norm: float, clip: float) -> float:
    """Return the factor that reduces the gradient's norm to at most `clip` (0: no clipping)."""
    return min(1.0, clip / (norm + 1e-6)) if clip > 0 else 1.0


def step_clip_factor(context: StepContext, norm: float) -> float:
    """Return the clip factor of the current step. Local steps are clipped one by one, and their average is not."""
    return 1.0 if context.is_local(context.step) else clip_factor(norm, context.setup.optimizer.max_grad_norm)


def _load_signs(context: StepContext, prepared: Mapping[str, ReadyToCommit]) -> LoadSigns:
    """Return how the step moves the biases that balance the experts of a mixture-of-experts model.

    A step that only calibrates a codec or scores samples (`codec_steps.prepares`) changes no parameter.
    """
    sums = sum((report.named_sums for report in prepared.values()), NO_SUMS)
    moves = sums.loads and context.setup.model.moves_biases and not context.setup.codec_steps.prepares(context.step)
    return load_signs(sums) if moves else ()


def step_decision(
    context: StepContext,
    order: StartAveraging,
    prepared: Mapping[str, ReadyToCommit],
    record: CommitRecord,
    *,
    closing: bool,
) -> Decision:
    """Return the decision that commits the current step or, if `closing`, ends the run."""
    decision = context.decision
    # Each stage has a checksum of the passes that it has counted. If they differ, the two sides of a boundary have seen
    # different messages, and their codecs must not learn from them.
    pass_checksums = {sum(prepared[peer].passes for peer in group) for group in order.groups.values()}
    next_commit = context.step if closing else context.step + order.length
    saved = context.saved
    # The leader decides for all whether the next commit is saved, by what saves cost; see `save_costs.py`.
    is_saved = (context.timeline_of(context.step), context.step) in (saved.newest_checkpoint, saved.announced)
    is_snapshot_due = snapshot_is_due(context.setup, next_commit)
    takes_snapshot = saved.costs.snapshots.is_wanted(context.setup, context.now, next_commit)
    commit = Decision(
        decision.slot + 1,
        context.view.number,
        context.view.members,
        next_commit,
        record,
        {} if closing else {stage: prepared[group[0]].average_hash for stage, group in order.groups.items()},
        tuple(sorted(peer for group in order.groups.values() for peer in group)),
        record.clip_factor,
        closing,
        decision.assignments,
        None,
        context.saved.newest_checkpoint,
        decision.spares,
        decision.rollbacks,
        decision.liars,
        decision.tickets,
        {} if closing else _receipts(context, order, prepared),
        decision.liars_removed,
        codec_learns=len(pass_checksums) == 1 or record.local_steps is None,
        load_signs=_load_signs(context, prepared),
        manifests=manifests_to_name(context),
        convicted=decision.convicted,
        pardons=decision.pardons,
        changes=decision.changes,
        reserved=decision.reserved,
        groups=decision.groups,
        held_before=decision.held_before,
        above_share=decision.above_share,
        level=LAST_LEVEL,
        best=best_of_record(context, record, next_commit, is_saved=is_saved),
        losses=losses_after(context, record),
        postpones_snapshot=is_snapshot_due and not takes_snapshot,
        adds_snapshot=takes_snapshot and not (is_snapshot_due or closing),
        postpones_checkpoint=saved.costs.postpones_checkpoint(context.setup, context.now, next_commit, order.length),
    )
    return with_voters(context, commit)


def _receipts(context: StepContext, order: StartAveraging, prepared: Mapping[str, ReadyToCommit]) -> dict[int, bytes]:
    """Return the valid receipts, by the signer's place in the view. With one, a replica confirms its work."""
    receipts = {peer: report.receipt for peer, report in prepared.items() if 0 < len(report.receipt) <= MAX_TEXT}
    stages = {member.peer_id: member.stage for member in context.view.members}
    signers = set(receipts)
    if context.mesh.rules.verifies_receipts:
        signers = context.proofs.signers(order.slot, order.work, stages, receipts, flows=bool(order.gaps))
    return {number: receipts[peer] for number, peer in enumerate(stages) if peer in signers}


def dissenters(
    order: StartAveraging, prepared: Mapping[str, ReadyToCommit], contributors: Collection[str] = ()
) -> set[str]:
    """Return replicas whose parameters differ from the majority of their stage; none if there is no majority.

    Contributors do not count for a majority.
    """
    dissenting: set[str] = set()
    for group in order.groups.values():
        believed = [peer for peer in group if peer not in contributors] or group
        usual_hash, votes = Counter(prepared[peer].parameter_hash for peer in believed).most_common(1)[0]
        if votes > len(believed) / 2:
            dissenting |= {peer for peer in group if prepared[peer].parameter_hash != usual_hash}
    return dissenting


def disagreement(
    context: StepContext, order: StartAveraging, prepared: Mapping[str, ReadyToCommit], *, closing: bool
) -> str:
    """Return why the reports do not allow a commit; empty if they do."""
    planned = set(range(0 if closing else context.setup.num_microbatches * order.length))
    for stage, group in order.groups.items():
        reports = [prepared[peer] for peer in group]
        names = " and ".join(context.name(peer) for peer in group)
        if len({report.parameter_hash for report in reports}) > 1:
            return f"the replicas of stage {stage} ({names}) hold different parameters"
        if len({report.average_hash for report in reports}) > 1:
            return f"the replicas of stage {stage} ({names}) have different averages"
        if not all(same_squares(report.sum_of_squares, reports[0].sum_of_squares) for report in reports):
            return f"the replicas of stage {stage} ({names}) have different norms"
        counts = Counter(index for report in reports for index in report.all_counted)
        # Each microbatch must be counted once, except those that an open run has dropped at this stage (`gaps`).
        expected = dict.fromkeys(planned.difference(from_bitmap(order.gaps.get(stage, b""))), 1)
        if counts != expected:
            miscounted = sorted(index for index in {*counts, *expected} if counts[index] != expected.get(index, 0))
            times = ", ".join(f"{index} {counts[index]} times" for index in miscounted[:4])
            return f"stage {stage} ({names}) counted microbatch {times}"
    return ""


def contradicting(context: StepContext, order: StartAveraging, prepared: Mapping[str, ReadyToCommit]) -> dict[str, str]:
    """Return replica -> reason, for those that contradict their order or the rest of their stage.

    The leader calls it after repeated mismatches, and excludes them; each stage keeps at least one replica. The
    majority of a stage's founders is right. Without a majority no replica can prove that it is right, so one is
    believed: the leader itself, or else another one in each slot.
    """
    reasons: dict[str, str] = {}
    for group in order.groups.values():
        wrong = {
            peer: "it has counted other microbatches than planned"
            for peer in group
            if _miscounted(order, peer, prepared)
        }
        claims = {peer: _average_of(prepared[peer]) for peer in group if peer not in wrong}
        if not claims:
            continue
        squares = {peer: prepared[peer].sum_of_squares for peer in claims}
        if len(set(claims.values())) == 1 and not same_squares(min(squares.values()), max(squares.values())):
            claims = {peer: ("", "", repr(squares[peer])) for peer in claims}  # rounding has hidden the difference
        founders = founders_among(context, claims) or list(claims)
        usual, votes = Counter(claims[peer] for peer in founders).most_common(1)[0]
        if 2 * votes <= len(founders) and len(founders) > 1:
            finite = [peer for peer in founders if math.isfinite(prepared[peer].sum_of_squares)] or founders
            believed = context.me.peer_id if context.me.peer_id in finite else finite[order.slot % len(finite)]
            usual = claims[believed]
        others = {
            peer: "it reports another average than the rest of its stage" for peer in claims if claims[peer] != usual
        }
        reasons |= {**wrong, **others}
    return reasons


def _miscounted(order: StartAveraging, peer: str, prepared: Mapping[str, ReadyToCommit]) -> bool:
    return sorted(prepared[peer].all_counted) != sorted(order.work.get(peer, ()))


def _average_of(report: ReadyToCommit) -> tuple[str, str, str]:
    """Return what must be equal among a stage's replicas. The sum is rounded, and is text because NaN != NaN."""
    return report.parameter_hash, report.average_hash, f"{report.sum_of_squares:.4e}"


def commit_record(
    context: StepContext,
    prepared: Mapping[str, ReadyToCommit],
    norm: float,
    losses: Sequence[float],
    validated: Sequence[float],
    sources: Sequence[str],
    counted_at: float,
) -> CommitRecord:
    """Return the record of a step. A closing step has no losses. `TrustPolicy` has bounded the members' figures."""
    setup = context.setup
    is_training_step = bool(losses)
    by_name = {context.name(peer): report for peer, report in prepared.items()}
    profiles = _highest_loads({name: report.profile for name, report in by_name.items()}, _site_witnesses(context))
    boundary: Counter[int] = Counter()
    for report in by_name.values():
        boundary.update(report.traffic.boundary)
    return CommitRecord(
        step=context.step,
        commit=context.step + 1 if is_training_step else context.step,  # a closing step makes no new commit
        loss=_mean(losses),
        grad_norm=norm if is_training_step else None,
        clip_factor=step_clip_factor(context, norm),
        lr=setup.learning_rate(context.step) if is_training_step else 0.0,
        tokens=setup.num_microbatches * setup.tokens_per_microbatch if is_training_step else 0,
        seconds=context.now - context.times.decided_at,
        validation_loss=_mean(setup.train.without_leak(validated)),
        set_losses=setup.train.set_losses(validated),
        leader=context.me.name,
        counted={name: list(report.all_counted) for name, report in by_name.items()},
        hashes={name: report.parameter_hash for name, report in by_name.items()},
        throughput={name: report.tokens_per_s for name, report in by_name.items()},
        boundary_bytes=dict(boundary),
        averaging_bytes=sum(report.traffic.averaging for report in by_name.values()),
        control_bytes=sum(report.traffic.control for report in by_name.values()),
        direct_bytes=sum(report.traffic.direct for report in by_name.values()),
        sources=list(sources),
        stages={member.name: member.stage for member in context.view.members if member.name in by_name},
        slot=context.paxos.slot,
        view=context.view.number,
        era=len(context.decision.rollbacks),
        work_seconds=max(0.0, counted_at - context.times.decided_at),
        profiles=profiles,
        max_attention_logit=max_attention_logit(context, prepared),
        metrics=_metrics(context, prepared),
    )


def _metrics(context: StepContext, prepared: Mapping[str, ReadyToCommit]) -> Metrics:
    stages: dict[int, NamedSums] = {}
    for member in context.view.members:
        if member.peer_id in prepared and (sums := prepared[member.peer_id].named_sums):
            stages[member.stage] = stages.get(member.stage, NO_SUMS) + sums
    return step_metrics(stages.values()) if stages else ()


def max_attention_logit(context: StepContext, prepared: Mapping[str, ReadyToCommit]) -> float | None:
    """Return the largest attention logit of the reports; None if none has one that fits a record."""
    logits = (report.attention_logit for report in prepared.values())
    return max((logit for logit in logits if 0 < logit <= MAX_COUNT), default=None)


def round_record(
    context: StepContext, record: CommitRecord, losses: Sequence[float], packed: PackedWork | None = None
) -> CommitRecord:
    """Return the record of a round of local steps with these losses, from what `commit_record` makes of it.

    `packed`: the work that the leader has ordered and the reports have confirmed, by peer id, if the round is long.
    """
    setup = context.setup
    steps = range(record.step, record.step + len(losses))
    counted = {} if packed else {name: to_bitmap(indices) for name, indices in record.counted.items()}
    if packed is not None:
        packed = replace(packed, groups=tuple(tuple(map(context.name, group)) for group in packed.groups))
    local = LocalSteps(tuple(losses), tuple(map(setup.learning_rate, steps)), setup.num_microbatches, counted, packed)
    return replace(record, commit=steps.stop, tokens=record.tokens * len(steps), counted={}, local_steps=local)


def with_own_part(record: CommitRecord, me: Voter, report: ReadyToCommit) -> CommitRecord:
    """Return a record with this member's own figures, for a member of a large run that gets only its summary."""
    name = me.name
    local = record.local_steps
    return replace(
        record,
        counted={name: list(report.counted)} if local is None else {},
        local_steps=local and replace(local, counted={name: to_bitmap(report.all_counted)}),
        hashes={name: report.parameter_hash},
        throughput={name: report.tokens_per_s},
        stages={name: me.stage},
        profiles=_highest_loads({name: report.profile}),
    )


def _site_witnesses(context: StepContext) -> set[str]:
    """Return the founders whose profiles a record keeps first, since they show whether a site's uplink is full."""
    if not context.trust.weighs_site_links:
        return set()
    return set(map(context.name, founders_among(context, context.view.peers)))


def _highest_loads(profiles: Mapping[str, StepProfile], first: Collection[str] = ()) -> dict[str, StepProfile]:
    """Return the profiles that a record has room for: those named in `first`, then those with the highest load."""
    measured = {name: profile for name, profile in profiles.items() if profile.seconds > 0}
    names = nlargest(MAX_PROFILES, measured, key=lambda name: (name in first, measured[name].load))
    return {name: _with_few_senders(measured[name]) for name in names}


def _with_few_senders(profile: StepProfile) -> StepProfile:
    """Return the profile with only its `KEPT_SENDERS` longest entries of `arriving`, so that it fits a record."""
    arriving = {name: seconds for name, seconds in profile.arriving.items() if len(name.encode()) <= MAX_NAME_BYTES}
    kept = set(nlargest(KEPT_SENDERS, arriving, key=arriving.__getitem__))
    return replace(profile, arriving={name: seconds for name, seconds in arriving.items() if name in kept})


def _mean(values: Sequence[float]) -> float | None:
    return sum(values) / len(values) if values else None  # math.fsum raises an error for huge values
