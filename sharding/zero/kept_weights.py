"""Tells ZeRO 3 when to gather weights: those of all experts together, and once a step on ranks that have room."""

from __future__ import annotations

from typing import Any

from torch import nn

from sharding.parallel.grouped_linear import GroupedLinear


def gather_groups(deepspeed: Any, stage: nn.Module) -> None:
    """Gather the weights of a `GroupedLinear` when it is called, since its layers are not.

    The same holds for the parameters that transformers' modules read from each other.

    DeepSpeed's leaf modules would do that, too, but their hooks fail in `torch.autograd.grad`.
    """
    for module in stage.modules():
        if isinstance(module, GroupedLinear):
            for parameter in module.parameters():
                deepspeed.zero.register_external_parameter(module, parameter)
    for reader, parameter in getattr(stage, "borrowed_parameters", list)():  # see `GenericStage`
        deepspeed.zero.register_external_parameter(reader, parameter)


def drop_leaf_hooks(optimizer: Any) -> None:
    """A custom block is a leaf module, whose parameters are gathered together. Its gradients are summed elsewhere."""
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
