"""Runs the tasks of `tessera tokenize` on a Ray cluster."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any, TypeVar

import ray

from checkpoint.format.errors import StoreError
from orchestrator.data.errors import DataError
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.run.cluster.connection import connect_to_ray
from orchestrator.run.local.local_cluster import has_this_project, worker_environment

T = TypeVar("T")
R = TypeVar("R")

log = logging.getLogger("tessera.data")
WARNING_TURNS = 18
"""After this many waits of 10 s without a finished task, the user is warned if no CPU is free."""
TASKS_PER_CPU = 2
"""Tasks in flight. Those that wait keep the CPUs busy, and ask an autoscaler for more."""


class RayWorkers:
    """Implements `orchestrator.data.stored.shard_writer.Workers` in a process that is connected to Ray."""

    @property
    def count(self) -> int:
        """The CPUs that the cluster has now; at least 1."""
        return max(1, int(ray.cluster_resources().get("CPU", 0)))

    def run(self, task: Callable[[T], R], items: Iterable[T]) -> Iterator[tuple[int, R]]:
        """Yield the number and the result of each item as it ends. Ray repeats the task of a worker that dies.

        Raises the DataError or StoreError of a task, and DataError when Ray gives one up.
        """
        remote: Any = ray.remote(num_cpus=1)(_tokenize)
        shared = ray.put(task)
        waiting = enumerate(items)
        in_flight: dict[Any, int] = {}
        idle_turns = 0
        try:
            while True:
                for number, item in islice(waiting, max(0, TASKS_PER_CPU * self.count - len(in_flight))):
                    in_flight[remote.remote(shared, item)] = number
                if not in_flight:
                    return
                is_idle = not ray.wait(list(in_flight), timeout=10.0)[0]  # the cluster may grow meanwhile
                idle_turns = idle_turns + 1 if is_idle else 0
                if idle_turns == WARNING_TURNS and not ray.available_resources().get("CPU"):
                    log.warning("No task has ended for minutes, and the cluster has no free CPU. See `ray status`.")
                for ended in ray.wait(list(in_flight), num_returns=len(in_flight), timeout=0)[0]:
                    yield in_flight.pop(ended), _result(ended)
        finally:
            for unfinished in in_flight:
                ray.cancel(unfinished)


@contextlib.contextmanager
def ray_workers(address: str, source: str) -> Iterator[RayWorkers]:
    """Stay connected to a cluster; see `connect_to_ray`. Raises ClusterUnreachableError."""
    if ray.is_initialized():
        yield RayWorkers()
        return
    os.environ["RAY_OVERRIDE_JOB_RUNTIME_ENV"] = "1"  # accept a Ray job with a PYTHONPATH; the one below includes it
    runtime_env = None if has_this_project(address) else {"env_vars": worker_environment()}
    with contextlib.chdir(ROOT):  # Ray's workers import from the driver's working directory first
        connect_to_ray(address, source, runtime_env=runtime_env)
    try:
        yield RayWorkers()
    finally:
        ray.shutdown()


def _tokenize[T, R](task: Callable[[T], R], item: T) -> R:
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")  # a task has reserved one CPU
    return task(item)


def _result(ended: Any) -> Any:
    try:
        return ray.get(ended)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, DataError | StoreError):
            raise error.cause from None
        raise
    except ray.exceptions.RayError as error:
        raise DataError(
            f"Ray has given up a task ({type(error).__name__}); check the memory and the logs of its nodes, and the "
            "same command goes on."
        ) from error
