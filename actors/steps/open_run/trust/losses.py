"""The training losses of an open run without flowing rounds.

A loss reaches the leader through all stages and the origin, and any of them could change it. So the replicas of the
last stage also report the sums of their own.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.core.founders import founders_among
from actors.steps.core.step_state import StepContext

MAX_DEVIATION = 0.25
"""Where contributors may serve the last stage, their mean loss is believed within this share of the founders'."""


def tells_own_losses(context: StepContext) -> bool:
    """Whether the leader of an exact round takes losses from the last stage instead of the origins."""
    return bool(context.decision.contributors)


def loss_sums(context: StepContext, order: StartAveraging, counted: Mapping[int, float]) -> tuple[float, ...]:
    """Return `ReadyToCommit.loss_sums`. `counted`: microbatch -> its loss, of this replica."""
    is_needed = tells_own_losses(context) and order.flow is None and context.me.stage == context.last_stage
    if not (is_needed and counted):
        return ()
    sums = [0.0] * order.length
    for index, loss in counted.items():
        sums[min(index // context.setup.num_microbatches, order.length - 1)] += loss
    return tuple(sums)


def bounded_losses(
    context: StepContext, order: StartAveraging, reports: Mapping[str, ReadyToCommit], told: Sequence[float]
) -> Sequence[float]:
    """Return the losses for a record. `told`: the origins' loss of each local step, or else of each microbatch."""
    size = context.setup.num_microbatches
    group = [peer for peer in order.groups[context.last_stage] if reports[peer].all_counted]
    founders = founders_among(context, group)
    if not (told and founders) or any(len(reports[peer].loss_sums) != order.length for peer in founders):
        return told
    counts = {peer: len(reports[peer].all_counted) for peer in group}
    usual = sum(sum(reports[peer].loss_sums) for peer in founders) / sum(counts[peer] for peer in founders)
    totals = [0.0] * order.length
    for peer in group:
        sums: Sequence[float] = reports[peer].loss_sums
        is_near = len(sums) == order.length and abs(sum(sums) / counts[peer] - usual) <= MAX_DEVIATION * usual
        if peer not in founders and not (is_near and min(sums) >= 0):
            by_step = Counter(index // size for index in reports[peer].all_counted)
            sums = [usual * by_step[place] for place in range(order.length)]
        totals = [total + own for total, own in zip(totals, sums, strict=True)]
    # Where both agree, the sum keeps the order that it has in any other run.
    if not order.has_local_steps:
        return told if math.isclose(sum(told), totals[0]) else [totals[0] / size]
    return [
        loss if math.isclose(loss, total / size) else total / size for loss, total in zip(told, totals, strict=False)
    ]
