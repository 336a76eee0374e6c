"""Whether an open run has holders, and whether its rounds flow, which is asynchronous local SGD; see `flowing/`."""

from __future__ import annotations

from actors.steps.shared.setup import StepSections
from sharding.config import LayoutConfig


def has_holders(layout: LayoutConfig) -> bool:
    """Whether the run is open, and its open stages have holders."""
    return bool(layout.holders and layout.reserved_stages)


def has_flowing_rounds(run: StepSections) -> bool:
    """Whether `averaging.flowing` applies."""
    return run.averaging.flowing and run.averaging.has_local_steps and may_flow(run)


def may_flow(run: StepSections) -> bool:
    """Whether rounds can flow. That rests on the leader's word, and on losses that founders compute."""
    has_founders_losses = run.layout.stages - 1 in run.layout.reserved
    return has_founders_losses and not run.consensus.liars and not run.train.has_pairs
