"""Builds a run's custom optimizers: decides where they compute, and whether they need equal bits."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.custom_optimizer.optimizer import CustomOptimizer
from sharding.custom_optimizer.whole_updates import WholeUpdates
from sharding.parallel.local_ranks import LocalRanks
from sharding.sections import Sections


def inner_updates(run: Sections, shapes: Mapping[str, Sequence[int]], ranks: LocalRanks, device: str) -> WholeUpdates:
    """Return what steps the optimizer of `optimizer.name`, in a shard that computes on this device."""
    equal_bits = not run.averaging.has_local_steps
    on_host = run.local.for_device().offload != "none" or (equal_bits and not accelerator(device).updates_exactly)
    return WholeUpdates(
        CustomOptimizer.inner(run.optimizer, run.model),
        shapes,
        equal_bits=equal_bits,
        device="cpu" if on_host else device,
        ranks=ranks,
        sends_from=device,
    )


def outer_updates(
    averaging: AveragingConfig,
    tables: Sequence[str],
    shapes: Mapping[str, Sequence[int]],
    ranks: LocalRanks | None,
    device: str,
) -> WholeUpdates:
    """Return what steps `averaging.outer_optimizer`. It computes on the CPU, and its ranks send from `device`."""
    custom = CustomOptimizer.outer(averaging, tables)
    return WholeUpdates(custom, shapes, equal_bits=True, ranks=ranks, sends_from=device)


def whole_optimizer(
    parameters: Iterable[tuple[str, Tensor]], config: OptimizerConfig, model: ModelConfig | None, equal_bits: bool
) -> torch.optim.Optimizer:
    """Return the optimizer of `optimizer.name` for plain torch."""
    return CustomOptimizer.inner(config, model).build(parameters, equal_bits=equal_bits)
