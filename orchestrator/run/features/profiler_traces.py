"""Brings the traces of `telemetry.profile_steps` from the participants' nodes into the report's folder."""

from __future__ import annotations

import contextlib
import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from threading import Event

import ray

from actors.interface.status import MeshStatus
from actors.run_events.base import RunEvent
from actors.run_events.profiler import StepsNotProfiled, TracesMissing, TracesStored
from actors.shards.trace_files import trace_prefix
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.config.run_config import RunConfig
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.run.participants.launcher import LaunchedParticipant
from orchestrator.telemetry.records.genesis import Genesis

FOLDER = "traces"
WRITTEN_S = 120.0
"""The time from a step's commit until its traces must be written. A rank writes its own after the update."""
ANSWER_S = 30.0
POLL_S = 0.5


class ProfilerTraces(Feature):
    """Fetches the traces of a step through Ray once it is committed, in a thread. The nodes need no shared folder."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._folder = context.folder / FOLDER
        self._wanted = set(context.config.telemetry.profile_steps)
        self._thread = ThreadPoolExecutor(1, "traces")
        self._fetches: deque[Future[RunEvent]] = deque()
        self._is_closed = Event()
        self._stored: set[str] = set()
        """The names of the traces that this driver has fetched."""

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Warn of chosen steps outside this run. A replacing driver also fetches the traces recorded before it."""
        first = config.checkpoint.first_commit + 1
        if never := sorted(step for step in self._wanted if not first <= step <= config.total_steps):
            self.context.telemetry.report(StepsNotProfiled(tuple(never), first, config.total_steps))
        if self.context.has_attached:
            for participant in self.context.participants:
                self._thread.submit(self._fetch_all, participant)

    def commit(self, record: CommitRecord) -> None:
        """Begin to fetch the traces of a chosen step."""
        step = record.step + 1
        if step in self._wanted and record.tokens:
            self._wanted.remove(step)
            participants = self.context.participants
            workers = [participant for participant in participants if record.counted.get(participant.spec.name)]
            self._fetches.append(self._thread.submit(self._fetch_step, step, workers))

    def status(self, status: MeshStatus) -> None:
        """Report the fetches that have completed."""
        self._report()

    def finish(self) -> None:
        """Wait for the traces of the last steps, which would be deleted with the participants."""
        wait(self._fetches, WRITTEN_S + ANSWER_S)

    def close(self) -> None:
        """Cancel the unfinished fetches, and print where the traces are."""
        self._is_closed.set()
        wait(self._fetches, POLL_S)
        self._thread.shutdown(wait=False, cancel_futures=True)
        self._report()
        if self._stored:
            self.context.notify(f"Profiler traces: {self._folder}")

    def _report(self) -> None:
        while self._fetches and self._fetches[0].done():
            fetch = self._fetches.popleft()
            if not fetch.cancelled():
                self.context.telemetry.report(fetch.result())

    def _fetch_step(self, step: int, workers: list[LaunchedParticipant]) -> RunEvent:
        """Poll until every rank of the step's `workers` has delivered its trace. Return the event to report."""
        deadline = time.monotonic() + WRITTEN_S
        ranks = {worker.spec.name: worker.spec.local.world_size for worker in workers}
        delivered = dict.fromkeys(ranks, 0)
        problems: dict[str, str] = {}
        # The others computed no microbatch of this step, and only applied the update.
        others = [participant for participant in self.context.participants if participant.spec.name not in ranks]
        while True:
            for participant in (*workers, *others):
                name = participant.spec.name
                if name not in problems:
                    try:
                        self._fetch_all(participant)
                    except (ray.exceptions.RayError, OSError) as error:
                        problems[name] = str(error) if isinstance(error, OSError) else "it does not answer"
                delivered[name] = sum(f"-{name}-rank-" in trace for trace in self._stored_of(step))
            lacking = [name for name in ranks if delivered[name] < ranks[name]]
            if not lacking:
                return TracesStored(step, len(self._stored_of(step)), str(self._folder))
            if problems.keys() >= set(lacking) or time.monotonic() > deadline or self._is_closed.wait(POLL_S):
                why = problems.get(lacking[0], "they were not written in time; see the logs of the shards")
                return TracesMissing(step, tuple(lacking), why)

    def _stored_of(self, step: int) -> list[str]:
        return [name for name in list(self._stored) if name.startswith(trace_prefix(step))]

    def _fetch_all(self, participant: LaunchedParticipant) -> None:
        """Move a participant's traces here. Raises RayError and OSError."""
        actor = participant.actor
        for name in ray.get(actor.traces.remote(), timeout=ANSWER_S):
            self._folder.mkdir(parents=True, exist_ok=True)
            path = self._folder / Path(name).name
            unfinished = path.with_suffix(".part")
            with unfinished.open("wb") as file:
                while chunk := ray.get(actor.read_trace.remote(name, file.tell()), timeout=ANSWER_S):
                    file.write(chunk)
            unfinished.replace(path)
            self._stored.add(path.name)
            with contextlib.suppress(ray.exceptions.RayError):  # the trace is saved, so a failed deletion does no harm
                ray.get(actor.delete_trace.remote(name), timeout=ANSWER_S)
