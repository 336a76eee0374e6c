"""Decides what a holder keeps and computes. Does not import torch.

A *holder* is a participant of an open run that keeps a stage's state on a CPU, and trains only if no other replica of
that stage can (`layout.holders`).
"""

from __future__ import annotations

from sharding.plan.partition import StageSpec, trained_parameters
from sharding.sections import Sections

LARGE_PARAMETERS = 100_000_000
LARGE_MICROBATCH_FLOPS = 1e12
"""From either size on, a CPU would keep everybody waiting for its microbatch and its inner step."""


def is_large_stage(run: Sections, stage: StageSpec) -> bool:
    """Whether a stage is too large for a holder to stand in for its GPUs."""
    parameters = trained_parameters(run.model, stage)
    flops = 6 * parameters * run.train.microbatch_size * run.train.seq_len  # forward and backward
    return parameters >= LARGE_PARAMETERS or flops >= LARGE_MICROBATCH_FLOPS


def holds_lean(run: Sections, compute_type: str) -> bool:
    """Whether a holder keeps only the common weights and the outer momentum, until it takes a step of its own."""
    return run.averaging.has_local_steps and run.local.world_size == 1 and compute_type == "fp32"
