"""Bounds of the figures that go into a commit record. Within them, a decision can be sent, stored and shown.

Members report their own speeds, traffic and profiles, and a faulty one could report anything. So `sender_rules.py`
checks each report against these bounds, and if voters may lie, each checks the proposed record with `is_record`.
"""

from __future__ import annotations

from collections.abc import Iterable

from actors.steps.consensus.bitmaps import is_below
from actors.steps.consensus.commit_record import MAX_SLICES, SUMMED, CommitRecord, LocalSteps, StepProfile, StepTimeline
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.shared.step_state import StepContext
from sharding.plan.named_sums import are_metrics

MAX_COUNT = 2**48
"""The limit for the bytes that a participant sends in a step, and for its tokens/s. The sum over all fits 64 bits."""
MAX_FIGURE = 1e30
"""The limit for the FLOPs and seconds in a profile."""
MAX_TEXT = 128
"""Length of a name, a hash or a signature."""
MAX_SENDERS = 64
"""The maximum number of senders in a profile."""

# The limits for the length of one time slice in a profile's `StepTimeline`.
MIN_SLICE_S = 1e-6
MAX_SLICE_S = 1e6


def are_counts(values: Iterable[float]) -> bool:
    """Whether these can be bytes or speeds of a participant."""
    return all(0 <= value <= MAX_COUNT for value in values)


def is_profile(profile: StepProfile) -> bool:
    """Whether a profile is small, and its figures are numbers."""
    figures = (*(getattr(profile, name) for name in SUMMED), *profile.arriving.values(), profile.peak_flops)
    figures += (profile.up_bytes_per_s, profile.down_bytes_per_s, profile.sending, profile.receiving)
    small = len(profile.arriving) <= MAX_SENDERS and all(len(name) <= MAX_TEXT for name in profile.arriving)
    return small and all(abs(value) <= MAX_FIGURE for value in figures) and _is_timeline(profile.timeline)


def _is_timeline(timeline: StepTimeline | None) -> bool:
    if timeline is None:
        return True
    slices = timeline.devices + timeline.links
    small = len(timeline.devices) == len(timeline.links) <= MAX_SLICES and slices.isascii()
    return small and MIN_SLICE_S <= timeline.slice_s <= MAX_SLICE_S


def is_round(context: StepContext, record: CommitRecord) -> bool:
    """Whether a record has `local_steps` exactly if the current step begins a round of local steps.

    The round's losses, learning rates and microbatches must then be consistent with each other and with the settings.
    """
    setup = context.setup
    local = record.local_steps
    if local is None or not context.is_local(context.step):
        return local is None and record.round is None and not context.is_local(context.step)
    return (
        0 < len(local.losses) == len(local.rates) <= setup.rounds.length(context.step)
        and (local.microbatches, record.counted, record.round) == (setup.num_microbatches, {}, None)
        and _names_workers(context, record, local)
        and all(is_below(bitmap, len(local.losses) * local.microbatches) for bitmap in local.counted.values())
    )


def is_packed_work(context: StepContext, packed: PackedWork, steps: int) -> bool:
    """Whether this can be the work of this many steps."""
    setup = context.setup
    return packed.fits(steps, setup.num_microbatches, setup.stages)


def _names_workers(context: StepContext, record: CommitRecord, local: LocalSteps) -> bool:
    """Whether the round's work, as bitmaps or packed, names exactly the members in `record.stages`."""
    if local.packed is None:
        return local.counted.keys() == record.stages.keys()
    names_all = not local.counted and set(local.packed.names) == record.stages.keys()
    return names_all and is_packed_work(context, local.packed, len(local.losses))


def is_record(context: StepContext, decision: Decision, record: CommitRecord) -> bool:
    """Whether an honest leader can have made the record of a proposed commit, from reports within these bounds."""
    stages = {member.name: member.stage for member in decision.members}
    named = {record.leader, *record.counted, *record.hashes, *record.throughput, *record.sources, *record.profiles}
    lists = (record.sources, decision.holders, decision.receipts)
    return (
        # The record belongs to this decision, and names only its members.
        (record.commit, record.slot, record.era) == (decision.step, decision.slot, len(decision.rollbacks))
        and named <= stages.keys()
        and record.stages.items() <= stages.items()
        # No list or text is longer than the run allows.
        and all(len(entries) <= len(stages) for entries in lists)
        and all(len(indices) <= context.setup.num_microbatches for indices in record.counted.values())
        and all(len(text) <= MAX_TEXT for text in (*record.hashes.values(), *decision.holders))
        and all(len(receipt) <= MAX_TEXT for receipt in decision.receipts.values())
        and len(record.set_losses) in (0, context.setup.train.scored_sets)
        and len(record.boundary_bytes) < context.setup.stages
        and len(decision.averages) <= context.setup.stages
        # All figures are within their bounds.
        and are_counts((*record.throughput.values(), record.tokens, record.seconds, record.work_seconds))
        and are_counts((record.dropped_tokens, record.direct_bytes, record.max_attention_logit or 0.0))
        and all(map(is_profile, record.profiles.values()))
        and are_metrics(record.metrics, decision.load_signs, context.setup.model.balanced_layers)
    )
