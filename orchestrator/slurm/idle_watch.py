"""Carries out the `IdleRule` in a Slurm job. A requeue makes Slurm signal the job, which then saves as always."""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime

from actors.interface.config import MeshConfig
from orchestrator.run.ending.interrupts import INTERRUPTED
from orchestrator.run.ending.own_process import terminate_self
from orchestrator.slurm import attempts
from orchestrator.slurm.common_start import Effect, Hold, IdleRule, Requeue, Wait
from orchestrator.slurm.job import SlurmError, begin_after, is_running, job_fields, job_id, job_name, requeue
from orchestrator.slurm.waiting_jobs import note_wait

POLL_S = 1.0


@dataclass(frozen=True)
class IdleState:
    """What a job's command knows of its run."""

    mesh: MeshConfig
    """Has the idle limit, which a club's member may learn only after its start."""
    awaited: str
    """Says whose absence keeps the run from going on; empty if nobody's does."""
    has_stepped: bool


@contextlib.contextmanager
def idle_limited(run_id: str, state: Callable[[], IdleState], notify: Callable[[str], None]) -> Iterator[None]:
    """Requeue this Slurm job if it waits too long for other labs during the block. Outside of a job, do nothing.

    Args:
        run_id: by which `tessera status` finds what the job waits for.
        state: called by another thread.
        notify: called with each line that the user should see.
    """
    if not os.environ.get("SLURM_JOB_ID"):
        yield
        return
    watch = IdleWatch(run_id, notify)
    has_ended = threading.Event()

    def poll() -> None:
        while not (has_ended.wait(POLL_S) or INTERRUPTED.is_set()):
            with contextlib.suppress(OSError, ValueError):  # a network's file system may fail for a moment
                watch.poll(time.time(), state())

    thread = threading.Thread(target=poll, name="idle limit", daemon=True)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()  # the signal of its own requeue may come before it has set the begin time
        watch.close()


class IdleWatch:
    """The idle limit of one process of a job. Each node has one, and the first that reaches it requeues the job."""

    def __init__(self, run_id: str, notify: Callable[[str], None]) -> None:
        self._run_id = run_id
        self._is_waiting = False
        """Whether its note says that the job keeps its nodes."""
        self._notify = notify
        self._rule: IdleRule | None = None
        self._limits: tuple[float, ...] = ()
        """The settings of which the rule was made."""
        self._name = job_id()
        self._has_stepped = False

    def poll(self, now: float, state: IdleState) -> None:
        """Act on what the job knows at a Unix time."""
        limits = state.mesh.idle_limit_s, state.mesh.max_idle_s, state.mesh.common_start_s
        if self._rule is None or limits != self._limits:
            self._limits = limits
            self._rule = self._new_rule(state.mesh)
            note_wait(self._run_id, "")  # that of the attempt before
        if not state.awaited:
            self.close()
        if state.has_stepped and not self._has_stepped:
            self._has_stepped = True
            attempts.count_from_here()
        noted = self._rule.idle_since, self._rule.stalled_since
        effects = self._rule.handle(now, state.awaited, has_stepped=state.has_stepped)
        if (self._rule.idle_since, self._rule.stalled_since) != noted:
            attempts.note_waits(self._rule.idle_since, self._rule.stalled_since)
        for effect in effects:
            try:
                self._execute(now, effect)
            except SlurmError as error:
                self._say(f"ends instead. {str(error).rstrip('.')}. To continue, submit the same line again.")
                terminate_self()

    def close(self) -> None:
        """Delete the note of a wait on the nodes. That of a requeue stays until the next attempt."""
        if self._is_waiting:
            self._is_waiting = False
            note_wait(self._run_id, "")

    def _new_rule(self, mesh: MeshConfig) -> IdleRule:
        fields: Mapping[str, str] = {}
        with contextlib.suppress(SlurmError):
            fields = job_fields()
        self._name = job_name(fields)
        queued_s = _queued_s(fields)
        return IdleRule(
            mesh,
            queued_s=queued_s,
            fruitless_starts=attempts.fruitless_starts(),
            recent_queues_s=attempts.recent_queues_s(queued_s),
            idle_since=attempts.idle_since(),
            stalled_since=attempts.stalled_since(),
        )

    def _execute(self, now: float, effect: Effect) -> None:
        self._is_waiting = isinstance(effect, Wait)
        match effect:
            case Wait(awaited, until):
                self._say(f"keeps its nodes until {_clock(until)}: {awaited}.")
            case Requeue(awaited, begin):
                when = f"for the common start at {_clock(begin)}" if begin > now else "at once"
                self._say(f"requeues {when}: {awaited}.")
                if not is_running():
                    return
                requeue(self._name)
                try:
                    if begin > now:
                        begin_after(self._name, math.ceil(begin - now))
                except SlurmError as error:
                    self._say(f"may start before that time. {str(error).rstrip('.')}.")
            case Hold(awaited):
                attempts.count_from_here()
                self._say(
                    f"has waited too long without a step, so it is held: {awaited}. Ask the other labs, and then "
                    f"run `scontrol release {self._name}`."
                )
                if is_running():
                    requeue(self._name, hold=True)

    def _say(self, text: str) -> None:
        sentence = f"Job {self._name} {text}"
        self._notify(sentence)
        note_wait(self._run_id, sentence)


def _clock(at: float) -> str:
    """Labs in different time zones compare these."""
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _queued_s(fields: Mapping[str, str]) -> float:
    try:
        start = datetime.fromisoformat(fields["StartTime"])
        return start.timestamp() - datetime.fromisoformat(fields["EligibleTime"]).timestamp()
    except KeyError, ValueError:
        return 0.0
