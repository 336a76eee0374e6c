"""A participant as the planner knows it."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from orchestrator.planning.steps.connections import HomeConnection


@dataclass(frozen=True)
class PlannedParticipant:
    """One participant of a run."""

    name: str
    flops: float
    """FLOP/s that its devices reach in training."""
    memory: float = math.inf
    """Bytes for its stage."""
    connection: HomeConnection = field(default_factory=HomeConnection)
    on_gpu: bool = False
    """Whether `memory` is that of GPUs."""
