"""The `shares` section of the run config: how much credit a participant gets for its work."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Interval


@dataclass(frozen=True)
class SharesConfig:
    """How `tessera shares` weighs work: tokens x the stage's part of the model x a weight."""

    training_weight: Annotated[float, Interval(ge=0, le=1_000_000)] = 3.0
    """The credit for a trained token. Without LoRA, it costs about three times as much as a served one."""
    serving_weight: Annotated[float, Interval(ge=0, le=1_000_000)] = 1.0
    """The credit for a computed token of a prompt or an answer."""
    stage_cost: Literal["parameters", "compute", "equal"] = "parameters"
    """A stage's part of the model: by its `parameters`, by `compute` (those without the embedding), or `equal`."""
    data_weight: Annotated[float, Interval(ge=0, le=1_000_000)] = 0.0
    """The credit for a token that a club has trained on, for the member whose data it was."""
