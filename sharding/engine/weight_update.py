"""Updates the master weights and the optimizer state that DeepSpeed keeps, straight from a gradient.

DeepSpeed's own step wants the gradient in its buffers, which only a backward pass allocates, and copies it several
times. Here each block of a parameter is scaled, updated and given to the module before the next one is read, wherever
gradient, master weights and module are. Nothing of the size of the stage is allocated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.engine.host_copies import BLOCK, copy_values, moved
from sharding.engine.zero_fragments import find_fragments
from sharding.optimizers.reproducible import ReproducibleOptimizer, update_elements
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.slices import ParameterSlice


def groups_by_name(parameters: Mapping[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, dict[str, Any]]:
    """Return the group of each parameter. Call it before DeepSpeed puts master weights into the groups."""
    groups = {id(one): group for group in optimizer.param_groups for one in group["params"]}
    return {name: groups[id(one)] for name, one in parameters.items()}


class WeightUpdate:
    """One update is `begin`, `update` for every parameter, and `end`. All ranks must make the same calls.

    Args:
        parameters: the engine's trained parameters by name.
        groups: see `groups_by_name`.
        optimizer: the optimizer that DeepSpeed returned.
        slices: what this rank holds of each parameter.
        ranks: the local ranks.
        threads: that update weights in the machine's memory.
        after: called at the end of each update.
    """

    def __init__(
        self,
        parameters: Mapping[str, Any],
        groups: Mapping[str, dict[str, Any]],
        optimizer: Any,
        slices: Mapping[str, ParameterSlice],
        ranks: LocalRanks,
        threads: int,
        after: Callable[[], None] = lambda: None,
    ) -> None:
        self._parameters = parameters
        self._groups = groups
        self._slices = slices
        self._ranks = ranks
        self._zero = optimizer
        self._threads = threads
        self._after = after
        self._inner: ReproducibleOptimizer = getattr(optimizer, "optimizer", optimizer)
        self._fragments = find_fragments(parameters, optimizer)
        self._factors: dict[int, tuple[float, ...]] = {}
        """The factors of this update, by the id of a tensor of master weights."""

    def begin(self) -> None:
        """Count the step. With ZeRO 3, let go of gathered parameters, which are about to be out of date."""
        if hasattr(self._zero, "_partition_all_parameters"):
            self._zero._partition_all_parameters()
        masters = {id(one.master): (one.master, self._groups[name]) for name, one in self._fragments.items()}
        self._factors = {key: self._inner.begin_step(master, group) for key, (master, group) in masters.items()}

    @torch.no_grad()
    def update(self, name: str, whole: Tensor, scale: float = 1.0) -> None:
        """Update this rank's elements of a parameter with `scale` times its whole gradient, which is only read."""
        fragment = self._fragments.get(name)
        parameter = self._parameters[name]
        rule = self._groups[name]["rule"]
        if fragment is None:
            return
        master = fragment.of_master(fragment.master)
        factors = self._factors[id(fragment.master)]
        states = [fragment.of_master(self._inner.state[fragment.master][kind]) for kind in rule.kinds]
        gradient = fragment.of_parameter(self._slices[name].of(whole))
        if hasattr(parameter, "ds_tensor"):  # ZeRO 3: this rank's partition of the parameter
            computed = parameter.ds_tensor.data.view(-1)[: fragment.count]
        else:
            computed = fragment.of_parameter(parameter.data)
        for weights, given, used, *state in zip(
            *(one.split(BLOCK) for one in (master, gradient, computed, *states)), strict=True
        ):
            update_elements(rule, factors, weights, moved(given, weights.device), state, scale, self._threads)
            if used.data_ptr() != weights.data_ptr():
                copy_values(used, weights)

    def end(self) -> None:
        """Give each rank the parameters that the others have updated."""
        zero = self._zero
        ranks = self._ranks
        if ranks.data_parallel > 1:
            for partitions in getattr(zero, "parallel_partitioned_bit16_groups", ()):
                for rank, partition in enumerate(partitions):
                    dist.broadcast(partition.data, group=ranks.same_slices, group_src=rank)
        if persistent := getattr(zero, "persistent_parameters", None):  # ZeRO 3 with the user's settings
            persistent[0].all_gather(persistent)
        if hasattr(zero, "invalidate_secondary_tensor"):
            zero.invalidate_secondary_tensor()
        self._after()
