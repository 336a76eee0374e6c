"""What a pass costs the control process: an activation of labs.yaml goes to eight ranks, which only send it back.

The control is two plain copies of the activation. All times are processor time, of all the process's threads. It
imports nothing of the benchmarks, so that it also runs with the tree of another release.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import multiprocessing
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.queues import SimpleQueue
from pathlib import Path
from statistics import median

import numpy as np
import psutil

from actors.participant.mesh_actor import KEPT_HEAP
from actors.shards.direct_channel import DirectChannel, listen
from actors.shards.group import Array, JobResult
from actors.shards.ray_group import RayShardGroup
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from actors.transport.wire.frame import new_payload, split_payload
from actors.transport.wire.values import TensorSpec
from sharding.local_config import LocalConfig
from sharding.zero.heap import keep_heap

RANKS = 8
ACTIVATION = (
    TensorSpec("uint8", (8, 4096, 4096)),
    TensorSpec("float32", (8, 4096, 44)),
    TensorSpec("int32", (8, 4096)),
)
"""The codes, the scales and the labels of one microbatch: 140 MB."""
NBYTES = sum(spec.nbytes for spec in ACTIVATION)
JOBS_AT_ONCE = 2
PASSES = 4
"""The passes of each of these in one measurement."""
LIMIT_S = 900


class Echo:
    """A rank that returns what it gets."""

    def run(self, job: Job, tensors: tuple[Array, ...]) -> JobResult:
        """Compute nothing."""
        return JobResult(tensors, 0.0, 0.0)


def _serve(paths: SimpleQueue[str]) -> None:
    paths.put(listen(Echo(), overlaps=True))
    time.sleep(LIMIT_S)


async def group_of(paths: Sequence[str], tensor_parallel: int = 1, context_parallel: int = 1) -> RayShardGroup:
    """Return a group of the ranks that listen at these paths, without Ray's actors."""
    group = RayShardGroup.__new__(RayShardGroup)
    data_parallel = len(paths) // tensor_parallel // context_parallel
    group._local = LocalConfig(data_parallel, tensor_parallel, context_parallel=context_parallel)
    group._senders = range(0, len(paths), tensor_parallel)
    group._order = asyncio.Lock()
    group._actors = list(paths)
    group._channels = {rank: await DirectChannel.open(path) for rank, path in enumerate(paths)}
    return group


def _links_memory() -> Callable[[int], Array]:
    """Return what gives a participant's links the memory for an activation."""
    with contextlib.suppress(ImportError):  # an earlier release
        from actors.shards.shared_tensors import SharedTensors

        return SharedTensors().new
    return new_payload


async def _pass_seconds(group: RayShardGroup, payload: Array, ranks: Sequence[psutil.Process]) -> tuple[float, float]:
    """Return the processor time of a pass in this process, and in one rank."""

    async def passes() -> None:
        for _ in range(PASSES):
            job = Job(JobKind.FORWARD, 0, 0, Purpose.TRAIN, ())
            await group.run(job, split_payload(payload, ACTIVATION))

    def ranks_seconds() -> float:
        return sum(sum(rank.cpu_times()[:2]) for rank in ranks) / len(ranks)

    ranks_before = ranks_seconds()
    before = time.process_time()
    await asyncio.gather(*(passes() for _ in range(JOBS_AT_ONCE)))
    own = time.process_time() - before
    count = JOBS_AT_ONCE * PASSES
    return own / count, (ranks_seconds() - ranks_before) / count


def _copies_seconds(one: Array, other: Array) -> float:
    before = time.process_time()
    for _ in range(PASSES):
        np.copyto(other, one)
        np.copyto(one, other)
    return (time.process_time() - before) / PASSES


async def _figures(paths: Sequence[str], ranks: Sequence[psutil.Process], repeats: int) -> dict[str, float]:
    group = await group_of(paths)
    private = np.frombuffer(np.random.default_rng(0).bytes(NBYTES), np.uint8).copy()
    received = _links_memory()(NBYTES)
    received[:] = private
    result = await group.run(Job(JobKind.FORWARD, 0, 0, Purpose.TRAIN, ()), split_payload(received, ACTIVATION))
    if b"".join(tensor.tobytes() for tensor in result.tensors) != private.tobytes():
        raise SystemExit("The activation has not come back as it went.")
    del result
    spare = private.copy()
    rows = []
    for _ in range(1 + repeats):
        own_s, rank_s = await _pass_seconds(group, received, ranks)
        unshared_s, _ = await _pass_seconds(group, private, ranks)
        copies_s = _copies_seconds(private, spare)
        rows.append(
            {
                "pass_over_copies": own_s / copies_s,
                "unshared_pass_over_copies": unshared_s / copies_s,
                "pass_core_s": own_s,
                "two_copies_core_s": copies_s,
                "rank_pass_core_s": rank_s,
            }
        )
    return {name: median(row[name] for row in rows[1:]) for name in rows[0]}  # the first one has the page faults


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the figures. The `unshared` one is for an activation that no link has received, which costs a copy."""
    tree = getattr(options, "tree", None) or Path(__file__).parents[2]
    environment = {**os.environ, "PYTHONPATH": str(Path(tree).resolve()), "MALLOC_ARENA_MAX": "2"}
    command = [sys.executable, "-P", __file__, str(options.repeats)]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True, timeout=LIMIT_S)
    figures: dict[str, float] = json.loads(done.stdout)
    return figures


def _main(repeats: int) -> None:
    context = multiprocessing.get_context("fork")
    paths: SimpleQueue[str] = context.SimpleQueue()
    ranks = [context.Process(target=_serve, args=(paths,), daemon=True) for _ in range(RANKS)]
    for rank in ranks:
        rank.start()
    keep_heap(KEPT_HEAP)  # as a MeshActor does, whose loop also has a thread of its own
    measuring = _figures([paths.get() for _ in ranks], [psutil.Process(rank.pid) for rank in ranks], repeats)
    with ThreadPoolExecutor(1) as thread:
        sys.stdout.write(json.dumps(thread.submit(asyncio.run, measuring).result()))


if __name__ == "__main__":
    _main(int(sys.argv[1]))
