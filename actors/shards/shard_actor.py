"""One local device of a participant as a Ray actor, whose process runs a `ShardProcess`.

This module imports next to nothing, so that a MeshActor can start its shards before it imports its own protocols.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import ray

from actors.shards.actor_signals import IdleWorker, unblock_signals
from actors.shards.priority import lower_priority

if TYPE_CHECKING:
    import numpy as np

    from actors.interface.spec import ParticipantSpec
    from actors.shards.extension import ShardCall
    from actors.shards.group import BuiltStage, JobResult
    from actors.shards.operations import Answer, Operation
    from actors.shards.process import ShardProcess
    from actors.shards.shared_vectors import SharedPart
    from actors.steps.shared.endpoints import Endpoint
    from actors.steps.shared.shard_jobs import Job


@ray.remote(
    num_cpus=0,
    max_restarts=0,
    concurrency_groups={"watch": 1, "control": 1, "hash": 1, "save": 4},
    enable_task_events=False,  # or Ray records every microbatch, and sends that to its head
)
class ShardActor:
    """Holds one shard of a stage. Methods without a concurrency group run one at a time, in the order of the calls.

    It learns its stage from `assign`, which comes before all other calls but `load`. See `ShardProcess` for those.
    After a `release` that has succeeded, it may be assigned again.
    """

    _process: ShardProcess

    def __init__(self, description: str) -> None:
        unblock_signals()
        self._description = description
        self._is_logging = False
        # Its work comes over a socket, and ends a nap at once. Until it is built, it gets Ray's calls, which do not.
        self._idle = IdleWorker(nap_s=2.0, may_nap=False)

    def __repr__(self) -> str:
        """Ray's dashboard shows it, and reads it only once."""
        return self._description

    def load(self) -> None:
        """Import what any stage needs, which takes seconds."""
        from actors.shards.loading import load_engine

        load_engine()

    def assign(self, spec: ParticipantSpec, rank: int, rendezvous: str) -> None:
        """Become this rank of a participant's stage."""
        from actors.shards.actor_log import keep_logging
        from actors.shards.process import ShardProcess

        lower_priority()  # only now, since a newcomer waits for `load` longer than for anything else
        self._process = ShardProcess(spec, rank, rendezvous, self._idle)
        if not self._is_logging:
            self._is_logging = True
            keep_logging(self._describe)

    def _describe(self) -> str:
        process = getattr(self, "_process", None)
        return "no stage" if process is None else str(process.describe())

    def release(self) -> str:
        """Give up the stage, once the channels are closed. Return why this process cannot take another, or nothing."""
        remains = self._process.release()
        if remains is None:
            return "it uses DeepSpeed, or records a trace"
        del self._process
        left = remains.clear()
        self._idle.wake()  # for the calls of `assign` and `listen`
        return left

    def listen(self) -> str:
        """Take the calls without a concurrency group over a socket from now on."""
        return self._process.listen()

    def listen_beside(self) -> str:
        """Take the operations of the direct links over a socket of their own."""
        return self._process.listen_beside()

    def build(self, endpoint: Endpoint | None = None) -> BuiltStage:
        """Build the stage; return what this rank holds."""
        return self._process.build(endpoint)

    def run(self, job: Job, tensors: tuple[np.ndarray, ...]) -> JobResult:
        """Run a job on this rank's slice of a microbatch."""
        return self._process.run(job, tensors)

    def call(self, call: ShardCall) -> Any:
        """Carry out an extension's work."""
        return self._process.call(call)

    def execute(self, operation: Operation, part: SharedPart | None = None, room: SharedPart | None = None) -> Answer:
        """Carry out an operation in its turn."""
        return self._process.execute(operation, part, room)

    @ray.method(concurrency_group="hash")
    def hashed(self, operation: Operation) -> Answer:
        """Wait for the hash that `execute` has begun. Slow writes must not delay it."""
        return self._process.finish(operation)

    @ray.method(concurrency_group="save")
    def finish(self, operation: Operation) -> Answer:
        """Write what `execute` has begun, beside later operations."""
        return self._process.finish(operation)

    @ray.method(concurrency_group="control")
    def slow_down(self, factor: float, seconds: float) -> None:
        """Fault injection: for `seconds`, jobs take `factor` times as long."""
        if (process := getattr(self, "_process", None)) is not None:  # this call may overtake `assign`
            process.slow_down(factor, seconds)

    @ray.method(concurrency_group="watch")
    def watch(self) -> None:
        """Never return: the call fails when this process dies, and so the caller notices."""
        threading.Event().wait()
