"""Finds this rank's fp32 master weights of each parameter in DeepSpeed's optimizers.

The layout depends on the ZeRO stage. Without ZeRO there is one tensor for each parameter. ZeRO 1 and 2 flatten each
parameter group into one tensor, and each rank has a contiguous part of it. ZeRO 3 gives each rank a padded part of each
parameter. Optimizer state has the same layout as the master weights.

For one group with the parameters a and b of 3 and 5 elements, two ranks have these master tensors:

                   rank 0               rank 1
    ZeRO 1 and 2   | a0 a1 a2 b0 |      | b1 b2 b3 b4 |
    ZeRO 3         | a0 a1 b0 b1 b2 |   | a2 pad b3 b4 pad |

In the last one, the `Fragment` of b has `master_start=2`, `start=3` and `count=2`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any

from torch import Tensor

from sharding.engine.single_rank import MasterWeights
from sharding.optimizers.builder import has_values


@dataclass(frozen=True)
class Fragment:
    """The elements of one parameter that this rank's optimizer updates."""

    master: Tensor
    """The tensor that the inner optimizer updates, and the key of its state."""
    master_start: int
    """First element in the flattened `master`."""
    start: int
    """First element in the flattened parameter."""
    count: int
    """Number of elements."""

    def of_master(self, like_master: Tensor) -> Tensor:
        """Return the fragment's elements of a tensor with the layout of `master`; a view, shape [count]."""
        return like_master.detach().view(-1)[self.master_start : self.master_start + self.count]

    def of_parameter(self, full: Tensor) -> Tensor:
        """Return the fragment's elements of a full parameter; a view, shape [count]."""
        return full.reshape(-1)[self.start : self.start + self.count]


def find_fragments(parameters: Mapping[str, Any], optimizer: Any) -> dict[str, Fragment]:
    """Return each parameter's fragment on this rank. A parameter without elements on this rank is left out.

    Args:
        parameters: the engine's parameters by name.
        optimizer: the optimizer that DeepSpeed returned.
    """
    parameters = {name: parameter for name, parameter in parameters.items() if has_values(parameter)}
    fragments: dict[str, Fragment | None]
    # DeepSpeed has a class of optimizer for each ZeRO stage and dtype. Their attributes tell them apart.
    if isinstance(optimizer, MasterWeights):
        fragments = {name: _whole(optimizer.masters[id(parameter)]) for name, parameter in parameters.items()}
    elif hasattr(optimizer, "fp32_partitioned_groups_flat"):
        fragments = {name: _of_zero_3(parameter, optimizer) for name, parameter in parameters.items()}
    elif hasattr(optimizer, "single_partition_of_fp32_groups"):
        masters = optimizer.single_partition_of_fp32_groups
        fragments = {name: _of_group(parameter, masters) for name, parameter in parameters.items()}
    elif hasattr(optimizer, "fp32_groups_flat_partition"):
        masters = optimizer.fp32_groups_flat_partition
        fragments = {name: _of_group(parameter, masters) for name, parameter in parameters.items()}
    elif hasattr(optimizer, "fp32_groups"):
        pairs = zip(chain(*optimizer.fp16_groups), chain(*optimizer.fp32_groups), strict=True)
        masters = {id(parameter): master for parameter, master in pairs}
        fragments = {name: _whole(masters[id(parameter)]) for name, parameter in parameters.items()}
    elif hasattr(optimizer, "fp32_groups_flat"):
        fragments = _of_flat_groups(parameters, optimizer)
    else:
        fragments = {name: _whole(parameter) for name, parameter in parameters.items()}
    return {name: fragment for name, fragment in fragments.items() if fragment is not None and fragment.count > 0}


def _whole(master: Tensor) -> Fragment:
    return Fragment(master, 0, 0, master.numel())


def _of_group(parameter: Any, masters: list[Tensor]) -> Fragment | None:
    """Return a fragment of a partitioned group. DeepSpeed calls the master weights `hp`, and the parameter `lp`."""
    mapping = parameter._hp_mapping
    if mapping is None:
        return None
    in_master = mapping.hp_fragment_address
    in_parameter = mapping.lp_fragment_address
    return Fragment(masters[mapping.param_group_index], in_master.start, in_parameter.start, in_master.numel)


def _of_zero_3(parameter: Any, optimizer: Any) -> Fragment:
    group, master_start, size = optimizer.grad_position[optimizer.get_param_id(parameter)]
    start = size * optimizer._get_param_partition_rank(parameter)
    count = max(0, min(size, parameter.ds_numel - start))  # the last rank's part is padded
    return Fragment(optimizer.fp32_partitioned_groups_flat[group], master_start, start, count)


def _of_flat_groups(parameters: Mapping[str, Any], optimizer: Any) -> dict[str, Fragment | None]:
    """Return the fragments of an optimizer that flattens each group into one tensor, without partitioning it."""
    names = {id(parameter): name for name, parameter in parameters.items()}
    fragments: dict[str, Fragment | None] = {}
    for group, master in zip(optimizer.fp16_groups, optimizer.fp32_groups_flat, strict=True):
        offset = 0
        for parameter in group:
            fragments[names[id(parameter)]] = Fragment(master, offset, 0, parameter.numel())
            offset += parameter.numel()
    return fragments
