"""The local devices of a participant: data parallel ranks, each of which may consist of tensor parallel ranks.

Rank r is tensor parallel rank `r % tensor_parallel` of data parallel rank `r // tensor_parallel`. Ranks with the same
data parallel rank compute the same sequences, each a slice of every layer. Ranks with the same tensor parallel rank
hold the same slices, and DeepSpeed partitions the optimizer state over them.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed as dist

from sharding.parallel.group import ALONE, TensorParallelGroup

NEARLY_AS_FAST = 0.8
"""Share of the fastest device's speed from which on another one gets as much work."""


@dataclass(frozen=True)
class LocalRanks:
    """This process among the local devices."""

    rank: int = 0
    """0 to world_size - 1."""
    data_parallel: int = 1
    """Number of data parallel ranks."""
    tensor: TensorParallelGroup = ALONE
    """The ranks that compute the same sequences as this one."""
    same_slices: dist.ProcessGroup | None = None
    """The ranks that hold the same slices as this one; None: all ranks, because there is no tensor parallelism."""

    @property
    def world_size(self) -> int:
        """Number of local devices."""
        return self.data_parallel * self.tensor.size

    @property
    def data_rank(self) -> int:
        """This process's data parallel rank."""
        return self.rank // self.tensor.size


def calm_gloo_threads() -> None:
    """Keep the threads in which gloo waits for its sockets from interrupting other threads when they wake up.

    Such a thread polls for a lock without a pause. On a busy machine it takes the core from the thread that holds the
    lock, and spins until its time slice ends. Linux does not let a thread with the batch policy do that.
    """
    if sys.platform == "linux":
        for thread in Path("/proc/self/task").glob("*"):
            with contextlib.suppress(OSError):  # it has ended, or the system forbids it
                if (thread / "comm").read_text().startswith("gloo_tcp_loop"):
                    os.sched_setscheduler(int(thread.name), os.SCHED_BATCH, os.sched_param(0))


def form_groups(
    rank: int, data_parallel: int, tensor_weights: Sequence[float], *, sequence_parallel: bool = False
) -> LocalRanks:
    """Create the process groups of tensor parallelism. A collective call of all local ranks.

    Args:
        rank: this process's number among all local ranks.
        data_parallel: number of data parallel ranks.
        tensor_weights: relative speed of each tensor parallel rank.
        sequence_parallel: whether these ranks also share the tokens between the layers.
    """
    size = len(tensor_weights)
    if size == 1:
        return LocalRanks(rank, data_parallel)
    world_size = data_parallel * size
    groups = dict[str, Any]()
    for first in range(0, world_size, size):
        members = range(first, first + size)
        group = dist.new_group(members)
        if rank in members:
            groups["tensor"] = group
    for first in range(size):
        members = range(first, world_size, size)
        group = dist.new_group(members)
        if rank in members:
            groups["same_slices"] = group
    tensor = TensorParallelGroup(rank % size, tuple(tensor_weights), groups["tensor"], sequence_parallel)
    return LocalRanks(rank, data_parallel, tensor, groups["same_slices"])


def shares_by_speed(speeds: Sequence[float], data_parallel: int) -> tuple[float, ...]:
    """Return the share of each tensor parallel rank, in proportion to the speeds of all local devices.

    Ranks that hold the same slices get the share of the slowest of them. Devices that are nearly as fast as each other
    get equal shares: two measurements of one device differ, too.
    """
    ranks = len(speeds) // data_parallel
    slowest = [min(speeds[rank::ranks]) for rank in range(ranks)]
    if min(slowest) >= NEARLY_AS_FAST * max(slowest):
        return (1.0,) * ranks
    return tuple(round(speed / min(slowest), 1) for speed in slowest)


class ModelParallelUnit:
    """Tells DeepSpeed which ranks hold the same slices (its argument `mpu`, with Megatron-LM's names)."""

    def __init__(self, ranks: LocalRanks) -> None:
        self._ranks = ranks

    def get_data_parallel_group(self) -> Any:
        """Return the ranks over which ZeRO partitions."""
        return self._ranks.same_slices

    def get_data_parallel_world_size(self) -> int:
        """Return the number of these ranks."""
        return self._ranks.data_parallel

    def get_data_parallel_rank(self) -> int:
        """Return this process's number among them."""
        return self._ranks.data_rank

    def get_model_parallel_group(self) -> Any:
        """Return the ranks that compute each layer together."""
        return self._ranks.tensor.processes

    def get_model_parallel_world_size(self) -> int:
        """Return the number of these ranks."""
        return self._ranks.tensor.size

    def get_model_parallel_rank(self) -> int:
        """Return this process's number among them."""
        return self._ranks.tensor.rank
