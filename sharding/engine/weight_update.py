"""Updates the master weights and the optimizer state that DeepSpeed keeps, straight from a gradient.

DeepSpeed's own step wants the gradient in its buffers, which only a backward pass allocates, and copies it several
times. Here each block of a parameter is scaled, updated and given to the module before the next one is read, wherever
gradient, master weights and module are. Nothing of the size of the stage is allocated.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from sharding.engine.host_copies import BLOCK, copy_values, moved
from sharding.engine.zero_fragments import find_fragments
from sharding.optimizers.builder import has_values
from sharding.optimizers.fused_update import fused_update
from sharding.optimizers.reproducible import ReproducibleOptimizer, update_elements
from sharding.parallel.collectives import gather_rows
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.slices import ParameterSlice


def groups_by_name(parameters: Mapping[str, Any], optimizer: torch.optim.Optimizer) -> dict[str, dict[str, Any]]:
    """Return the group of each parameter. Call it before DeepSpeed puts master weights into the groups."""
    groups = {id(parameter): group for group in optimizer.param_groups for parameter in group["params"]}
    return {name: groups[id(parameter)] for name, parameter in parameters.items() if has_values(parameter)}


class WeightUpdate:
    """One update is `begin`, `update` for every parameter, and `end`. All ranks must make the same calls.

    Args:
        parameters: the engine's trained parameters by name.
        groups: see `groups_by_name`.
        optimizer: the optimizer that DeepSpeed returned.
        slices: what this rank holds of each parameter.
        ranks: the local ranks.
        threads: the number of threads that update weights in host memory.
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
        self._is_fused = False

    def fuse(self) -> None:
        """Use `fused_update` from now on, wherever it applies. It has the same bits."""
        self._is_fused = True

    def begin(self) -> None:
        """Start an update: release gathered parameters, count the step, and compute its factors."""
        self.release_gathered()
        masters = {
            id(fragment.master): (fragment.master, self._groups[name]) for name, fragment in self._fragments.items()
        }
        self._factors = {key: self._inner.begin_step(master, group) for key, (master, group) in masters.items()}

    def release_gathered(self) -> None:
        """With ZeRO 3, let go of gathered parameters, which are about to be out of date."""
        if hasattr(self._zero, "_partition_all_parameters"):
            self._zero._partition_all_parameters()

    def update(self, name: str, whole: Tensor, scale: float = 1.0) -> None:
        """Update this rank's elements of a parameter with `scale` times its whole gradient, which is only read."""
        if name in self._fragments:
            self.update_own(name, self.own_elements(name, whole), scale)

    def own_elements(self, name: str, whole: Tensor) -> Tensor:
        """Return those elements of a whole tensor for which this rank has master weights. It must have some."""
        return self._fragments[name].of_parameter(self._slices[name].of(whole))

    @torch.no_grad()
    def update_own(self, name: str, gradient: Tensor, scale: float = 1.0) -> None:
        """Update a parameter as `update` does, given only the `own_elements` of its gradient."""
        fragment = self._fragments[name]
        rule = self._groups[name]["rule"]
        master = fragment.of_master(fragment.master)
        factors = self._factors[id(fragment.master)]
        states = [fragment.of_master(self._inner.state[fragment.master][kind]) for kind in rule.kinds]
        computed = self._computed(name)
        if self._is_fused and fused_update(rule, factors, master, gradient, states, scale, computed):
            return
        for weights, gradient_block, module_block, *state in zip(
            *(torch.split(tensor, BLOCK) for tensor in (master, gradient, computed, *states)), strict=True
        ):
            update_elements(rule, factors, weights, moved(gradient_block, weights.device), state, scale, self._threads)
            if module_block.data_ptr() != weights.data_ptr():
                copy_values(module_block, weights)

    @torch.no_grad()
    def replace_own(self, name: str, weights: Tensor) -> None:
        """Take the `own_elements` of a parameter that another optimizer has updated."""
        fragment = self._fragments[name]
        copy_values(fragment.of_master(fragment.master), weights)
        self._use_master(name)

    @torch.no_grad()
    def use_master_weights(self) -> None:
        """Let the module compute with master weights that were replaced outside an update."""
        for name in self._fragments:
            self._use_master(name)
        self.end()

    def _use_master(self, name: str) -> None:
        fragment = self._fragments[name]
        master = fragment.of_master(fragment.master)
        computed = self._computed(name)
        if computed.data_ptr() != master.data_ptr():
            copy_values(computed, master)

    def _computed(self, name: str) -> Tensor:
        """Return the elements that the module computes with, in the place of this rank's master weights."""
        fragment = self._fragments[name]
        parameter = self._parameters[name]
        if hasattr(parameter, "ds_tensor"):  # ZeRO 3: this rank's partition of the parameter
            partition: Tensor = parameter.ds_tensor.data
            return partition.view(-1)[: fragment.count]
        return fragment.of_parameter(parameter.data)

    def end(self) -> None:
        """Give each rank the parameters that the others have updated."""
        zero = self._zero
        ranks = self._ranks
        if ranks.copies.size > 1:
            for group in getattr(zero, "bit16_groups_flat", ()):  # ZeRO 1 and 2 pad it to equal partitions
                gather_rows(group.data.view(ranks.copies.size, -1), ranks.copies.rank, ranks.copies.processes)
        if persistent := getattr(zero, "persistent_parameters", None):  # ZeRO 3 with the user's settings
            persistent[0].all_gather(persistent)
        if hasattr(zero, "invalidate_secondary_tensor"):
            zero.invalidate_secondary_tensor()
        self._after()
