"""The requests of a driver that runs a live source, and their answers. They come through `MeshActor.ask`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy.typing as npt

from actors.live_source.live_rows import StepRows

STEPS_AHEAD = 16
"""A participant gets the rows of this many steps. With fewer, short steps would wait for the driver within a round."""


@dataclass(frozen=True)
class RowsStatus:
    """How far a participant is, and which rows it holds."""

    timeline: int
    step: int
    """The step under way, which begins with the weights of the commit of the same number."""
    last_step: int
    """The closing step, which needs no rows."""
    stage: int
    has_weights: bool
    """Whether its shards hold those weights."""
    held: frozenset[int]
    """The steps whose rows it has."""


@dataclass(frozen=True)
class StatusRequest:
    """Answered by `RowsStatus`: as soon as the participant lacks the rows of its step, or else after `wait_s`."""

    wait_s: float = 0.0


@dataclass(frozen=True)
class GiveRows:
    """Hands over rows by their step. Answered by `RowsStatus`."""

    step: int
    """The run's step under way. Rows far from it are forgotten."""
    rows: Mapping[int, StepRows]


@dataclass(frozen=True)
class RowsRequest:
    """Answered by all rows that the participant holds, by their step. A driver that replaces another needs them."""


@dataclass(frozen=True)
class WeightsRequest:
    """Asks for the next trained tensors of a stage. Answered by `Weights`, or by None if the commit is not there."""

    timeline: int
    commit: int
    stage: int
    first: int
    """The number of tensors that the driver has of this stage."""


@dataclass(frozen=True)
class Weights:
    """Some parameters of a stage, whole and in fp32, by their names in the model."""

    tensors: Mapping[str, npt.NDArray[Any]]
    is_last: bool
