"""The local devices of a participant, and the groups in which they split a stage.

| ranks | each has its own | their gradients |
|---|---|---|
| data parallel | sequences | are added |
| expert parallel | sequences, and experts | are added, apart from those of the experts |
| context parallel | tokens of each sequence | are added |
| tensor parallel | slice of each layer | belong to different slices |

A `ParameterSlice` says what a rank holds, whatever the kind of split. Ranks that differ only in their data and context
parallel numbers are *copies*: they hold the same slices, and DeepSpeed partitions the optimizer state over them.

With two data parallel and two tensor parallel ranks, the `tensor` and `slices` groups are {0, 1} and {2, 3}, and the
`copies` and `tokens` groups are {0, 2} and {1, 3}.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import torch.distributed as dist

from sharding.local_config import LocalConfig, RankPlace
from sharding.parallel.group import ALONE, RankGroup, TensorParallelGroup

NEARLY_AS_FAST = 0.8
"""If every device has at least this share of the fastest one's speed, all get equal work."""


@dataclass(frozen=True)
class LocalRanks:
    """This process among the local devices."""

    rank: int = 0
    """0 to world_size - 1."""
    copies: RankGroup = ALONE
    """The ranks that hold the same slices as this one."""
    tensor: TensorParallelGroup = ALONE
    """The ranks that compute the same tokens as this one."""
    expert: RankGroup = ALONE
    """The ranks that together hold all experts, and send each other tokens."""
    context: RankGroup = ALONE
    """The ranks that together have all tokens of this one's sequences."""
    slices: RankGroup = ALONE
    """The ranks that together hold the stage once: the expert and tensor parallel ones."""
    tokens: RankGroup = ALONE
    """The ranks that together compute a microbatch once: the data, expert and context parallel ones."""

    @property
    def world_size(self) -> int:
        """Number of local devices."""
        return self.copies.size * self.slices.size

    @property
    def process_groups(self) -> list[dist.ProcessGroup | None]:
        """All groups that this rank exchanges tensors in, in the same order on all ranks. None is that of all ranks."""
        groups = (self.tensor, self.context, self.expert, self.slices, self.copies, self.tokens)
        return list(dict.fromkeys([None, *(group.processes for group in groups)]))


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


def form_groups(rank: int, local: LocalConfig) -> LocalRanks:
    """Create the process groups of a split. A collective call of all local ranks."""
    places = [local.place_of(other) for other in range(local.world_size)]

    @cache  # each group takes memory on a GPU, so kinds of split with the same members share one
    def processes_of(members: tuple[int, ...]) -> Any:
        return None if len(members) in (1, local.world_size) else dist.new_group(members)

    def group_by(shared: Callable[[RankPlace], object]) -> RankGroup:
        """Return this rank among those for which `shared` gives the same value."""
        members: dict[object, tuple[int, ...]] = defaultdict(tuple)
        for other, place in enumerate(places):
            members[shared(place)] += (other,)
        for ranks in members.values():  # torch needs all ranks to create all groups
            processes_of(ranks)
        own = members[shared(places[rank])]
        return RankGroup(own.index(rank), (1.0,) * len(own), processes_of(own))

    tensor = group_by(lambda place: (place.rows, place.context))
    return LocalRanks(
        rank,
        copies=group_by(lambda place: (place.expert, place.tensor)),
        tensor=TensorParallelGroup(tensor.rank, local.tensor_weights, tensor.processes, local.sequence_parallel),
        expert=group_by(lambda place: (place.data, place.context, place.tensor)),
        context=group_by(lambda place: (place.rows, place.tensor)),
        slices=group_by(lambda place: (place.data, place.context)),
        tokens=group_by(lambda place: place.tensor),
    )


def shares_by_speed(speeds: Sequence[float], ranks: int) -> tuple[float, ...]:
    """Return the share of each of the tensor parallel `ranks`, in proportion to the speeds of all local devices.

    Ranks that hold the same slices get the share of the slowest of them. Devices that are nearly as fast as each other
    get equal shares: two measurements of one device differ, too.
    """
    slowest = [min(speeds[rank::ranks]) for rank in range(ranks)]
    if min(slowest) >= NEARLY_AS_FAST * max(slowest):
        return (1.0,) * ranks
    return tuple(round(speed / min(slowest), 1) for speed in slowest)


class ModelParallelUnit:
    """Tells DeepSpeed which ranks hold the same slices (its argument `mpu`, with Megatron-LM's names)."""

    def __init__(self, ranks: LocalRanks) -> None:
        self._ranks = ranks
        # DeepSpeed takes None for "no group", so a rank that is alone needs one of its own. All ranks create all.
        self._copies = ranks.copies.processes or dist.new_subgroups(ranks.copies.size)[0]

    def get_data_parallel_group(self) -> Any:
        """Return the ranks over which ZeRO partitions."""
        return self._copies

    def get_data_parallel_world_size(self) -> int:
        """Return the number of these ranks."""
        return self._ranks.copies.size

    def get_data_parallel_rank(self) -> int:
        """Return this process's number among them."""
        return self._ranks.copies.rank

    def get_model_parallel_group(self) -> Any:
        """Return the ranks that together hold the stage once."""
        return self._ranks.slices.processes or dist.group.WORLD

    def get_model_parallel_world_size(self) -> int:
        """Return the number of these ranks."""
        return self._ranks.slices.size

    def get_model_parallel_rank(self) -> int:
        """Return this process's number among them."""
        return self._ranks.slices.rank
