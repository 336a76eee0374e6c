"""Writes the trace of a flowing round from a voter's ledger. Pure functions."""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import numpy as np

from actors.steps.consensus.receipts import Work
from actors.steps.consensus.round_trace import AveragedChunks, RoundTrace, Timing
from actors.steps.core.setup import StepSetup
from actors.steps.open_run.flowing.ledger import MemberLog, RoundLedger
from actors.steps.schema.packed_work import PackedWork


def trace_of(
    ledger: RoundLedger, setup: StepSetup, steps: int, work: Work, averages: Sequence[AveragedChunks]
) -> RoundTrace | None:
    """Return the trace of a round with this credited work; None if logs that it needs were lost with their members."""
    size = setup.num_microbatches
    timings = np.zeros((setup.stages, steps * size), np.uint8)
    uncredited: dict[str, list[int]] = {}
    groups: list[list[str]] = [[] for _ in range(setup.stages)]
    for index in range(steps * size):
        logs = _logs_on_route(ledger, index, setup.stages)
        if not any(log and index in log.counted for log in logs):
            continue
        has_returned = False
        for stage, log in enumerate(logs):
            if log is None:
                return None
            has_returned |= index in log.counted  # a gradient that one stage has counted has passed all later ones
            timing = _timing(log, index, index // size, has_returned=has_returned)
            if timing is None:
                return None
            timings[stage, index] = timing
            if not (index in log.counted and work.get(log.member.peer_id)):
                if log.member.name not in uncredited:
                    groups[stage].append(log.member.name)
                uncredited.setdefault(log.member.name, []).append(index)
    cold = tuple(sorted(log.member.name for log in ledger.logs.values() if log.is_cold))
    packed = PackedWork.of(uncredited, groups, steps, size)
    return RoundTrace(packed, zlib.compress(timings.tobytes()), cold, tuple(averages))


def _logs_on_route(ledger: RoundLedger, index: int, stages: int) -> Sequence[MemberLog | None]:
    if index in ledger.routes:
        return [ledger.logs.get(peer) for peer in ledger.routes[index]]
    by_stage = {log.member.stage: log for log in ledger.logs.values() if index in log.forwards}
    return [by_stage.get(stage) for stage in range(stages)]


def _timing(log: MemberLog, index: int, step: int, *, has_returned: bool) -> int | None:
    """Return the `Timing` of a pass. One that a lost member has not logged has met the newest weights of its log."""
    forward_lag = step - log.forwards.get(index, log.newest_place)
    backward_lag = step - log.counted.get(index, log.newest_place) if has_returned else 0
    if log.process is None or log.has_gaps or not 0 <= backward_lag <= forward_lag <= 1:
        return None
    return forward_lag * Timing.FORWARD_EARLY + has_returned * Timing.BACKWARD + backward_lag * Timing.BACKWARD_EARLY
