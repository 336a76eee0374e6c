"""Detects a *standstill*, in which a run has committed nothing for clearly longer than usual, and names its cause.

The runtime calls `find_standstill` for each poll and status. The cause is the best that this one member knows: its own
lease or disk, then an event that it has reported, then a pause, and last the wait that has lasted longest.
"""

from __future__ import annotations

import statistics
from itertools import islice, takewhile

from actors.interface.status import Cause, Standstill
from actors.participant.event_log import EventLog
from actors.run_events.checkpoints import CheckpointsNotListed, KeepersAwaited, TrusteesAwaited
from actors.run_events.parameters import CheckpointNotLoaded, StateNotProvided, StateNotStored
from actors.run_events.participant import CorpusUnreadable
from actors.steps.protocol import StepProtocol
from actors.steps.rounds.led_slot import PauseReason
from actors.steps.shared.step_state import StepContext

MIN_S = 10.0
"""A shorter time without a commit is never a standstill."""
FACTOR = 3.0
"""A time shorter than this many usual steps is no standstill either, unless a fault is known."""
FIRST_STEP_S = 200.0
"""Counts as the usual time until a step is committed, since the first one compiles kernels."""
USUAL_OF = 16
"""The number of newest steps whose median is the usual time of a step."""
VALIDATION_OF = 1024
"""The number of newest steps that are searched for one with a validation."""

_REPORTED = {
    event.__name__: cause
    for event, cause in {
        StateNotStored: Cause.DISK,
        StateNotProvided: Cause.DISK,
        CheckpointNotLoaded: Cause.STORE,
        CheckpointsNotListed: Cause.STORE,
        CorpusUnreadable: Cause.STORE,
        KeepersAwaited: Cause.STORE,
        TrusteesAwaited: Cause.STORE,
    }.items()
}
"""The events that may be why a run stands still. It often goes on in spite of them."""
_OWN_SHARDS = frozenset({"shard", "apply", "export", "load", "hash"})
"""The kinds of timers that wait for this member's shards."""


def find_standstill(
    protocol: StepProtocol, log: EventLog, now: float, *, has_lease: bool, disk_error: str
) -> Standstill | None:
    """Return the standstill's length and cause; None while the run goes on, has not begun or has ended.

    Args:
        protocol: of this participant.
        log: its events and commits.
        now: the monotonic time.
        has_lease: whether Ray's head lets it act.
        disk_error: why its disk keeps it from voting, if it does.
    """
    context = protocol.context
    seconds = now - log.progress_at
    if seconds < MIN_S or log.ended_at is not None or not (protocol.started and context.setup.trains):
        return None
    name = context.me.name
    if not has_lease:
        return Standstill(seconds, Cause.HEAD, f"Ray's head does not confirm that the node of {name} is alive")
    if disk_error:
        return Standstill(seconds, Cause.DISK, f"{name} cannot save its decisions: {disk_error}")
    if not protocol.paused and seconds < FACTOR * _usual_s(log, context):
        return None
    return Standstill(seconds, *(_reported(log) or _pause(protocol) or _awaited(context, now, seconds)))


def _usual_s(log: EventLog, context: StepContext) -> float:
    """Return the usual seconds between two commits: those of a round, or of a step with a validation if longer.

    A step counts with the median of the newest ones, so that an earlier standstill does not hide this one.
    """
    if not log.records:
        return FIRST_STEP_S
    step_s = statistics.median(record.seconds for record in islice(reversed(log.records), USUAL_OF))
    newest_round = takewhile(lambda record: record.slot == log.records[-1].slot, reversed(log.records))
    steps = max(sum(1 for _ in newest_round), len(context.plan.losses) + 1)
    newest = islice(reversed(log.records), VALIDATION_OF)
    validated = (record for record in newest if record.validation_loss is not None)
    return max(steps * step_s, next((record.seconds for record in validated), 0.0))


def _reported(log: EventLog) -> tuple[Cause, str] | None:
    """Return the cause that the newest relevant event since the last commit names, if any."""
    recent = takewhile(lambda entry: entry[0] > log.progress_event, reversed(log.events))
    return next(((_REPORTED[event.name], event.detail) for _, event in recent if event.name in _REPORTED), None)


def _pause(protocol: StepProtocol) -> tuple[Cause, str] | None:
    """Return why the run is paused, if it is. Only the leader knows its reason; others see whom they cannot reach."""
    context = protocol.context
    if not protocol.is_admitted:
        return None
    if not context.has_quorum:
        return Cause.QUORUM, context.why_no_quorum()
    if (pause := protocol.pause) is not None:
        cause = Cause.STAGE if pause.reason is PauseReason.STAGE_MISSING else Cause.PAUSE
        return cause, pause.detail or f"the run is {pause.reason.value}"
    served = {member.stage for member in context.view.members if member.peer_id in context.peers.reachable}
    if lost := [str(stage) for stage in range(context.setup.stages) if stage not in served]:
        return Cause.STAGE, f"stage {', '.join(lost)} has no replica, and waits for a machine"
    if context.timeouts.is_running(("saving",)):
        return Cause.STORE, f"the checkpoint of step {context.step} is not complete yet"
    return None


def _awaited(context: StepContext, now: float, seconds: float) -> tuple[Cause, str]:
    """Blame the oldest wait. A long wait for this member's own shards comes first, since others follow from it."""
    waits = sorted(context.timeouts.waits(), key=lambda wait: wait.since)
    for wait in waits:
        if wait.kind in _OWN_SHARDS and now - wait.since > seconds / 2:
            return Cause.SHARDS, wait.text
    if absent := context.view.peers - context.peers.reachable:
        return Cause.MEMBER, f"{context.names(absent)} cannot be reached"
    if for_peers := [wait for wait in waits if wait.peer]:
        return Cause.MEMBER, for_peers[0].text
    return Cause.UNKNOWN, waits[0].text if waits else "no participant has reported a cause"
