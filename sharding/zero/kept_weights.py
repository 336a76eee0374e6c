"""Tells ZeRO 3 when to gather weights: those of all experts together, and once a step on ranks that have room.

ZeRO 3 divides each weight among the *copies*, the ranks that hold the same slices, and gathers it for each module's
call. The engine calls these functions while it is built, to adapt DeepSpeed's rules to experts, custom blocks and
pipelines.
"""

from __future__ import annotations

from typing import Any

from torch import nn


def gather_groups(deepspeed: Any, stage: nn.Module) -> None:
    """Gather the weights that a module reads without calling their own modules, as a `GroupedLinear` does.

    Its method `borrowed_parameters` yields (reader, weight) pairs. DeepSpeed's leaf modules would gather them,
    too, but their hooks fail in `torch.autograd.grad`.
    """
    for module in stage.modules():
        for reader, parameter in getattr(module, "borrowed_parameters", list)():
            deepspeed.zero.register_external_parameter(reader, parameter)


def allow_own_experts(deepspeed: Any) -> None:
    """Let ranks that are no copies gather different parameters.

    DeepSpeed compares its recorded order on all processes, although only copies gather together.
    """
    coordinator = deepspeed.runtime.zero.partitioned_param_coordinator
    coordinator.assert_ints_same_as_other_ranks = lambda ints: None


def drop_leaf_hooks(optimizer: Any) -> None:
    """Remove the hooks with which DeepSpeed would reduce the gradients of leaf modules: the engine sums them itself.

    A custom block is a leaf module, whose parameters are gathered together.
    """
    while optimizer._leaf_module_hooks:
        optimizer._leaf_module_hooks.pop().remove()


def keep_gathered(stage: nn.Module) -> None:
    """Keep each parameter whole from its first use until the update, which partitions all of them.

    DeepSpeed honours its setting for persistent parameters only while passes follow a recorded order, and a pipeline's
    do not. It never releases an external parameter after a module.
    """
    parameter: Any
    for parameter in stage.parameters():
        parameter.is_external_param = True
