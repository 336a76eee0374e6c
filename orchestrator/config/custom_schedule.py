"""Calls a user's learning rate schedule for every update of a run, and makes its `ScheduleTable`.

The table goes into the config, so participants look the rate up and never run the user's function. To stay small, it
keeps only some steps, its *points*, and interpolates linearly between them. It also has a digest of the settings that
it was made for, and is made again when those change.
"""

from __future__ import annotations

import hashlib
import heapq
import inspect
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.config import OptimizerConfig
from sharding.parts import PartError, is_custom, load_part
from sharding.plan.schedule_table import ScheduleTable, parse_schedule_table
from sharding.plan.steering import SCHEDULE_TABLE, StepSettings

MAX_STEPS = 10_000_000
USUAL_POINTS = 1024
"""Up to this many points, the table aims at an error of `EXACT`. Beyond that, `TOLERANCE` is enough."""
MAX_POINTS = 8192
POINTS_OF_A_CHANGE = 224
"""The most points of a table that is sent to a running job, as part of a change of its settings."""
EXACT = 1e-12
TOLERANCE = 1e-3
"""The largest relative error of an interpolated rate. For rates below `SMALL` * peak, it is relative to that bound."""
SMALL = 0.01
OF_THE_OPTIMIZER = ("warmup_steps", "min_lr_ratio")
"""The settings that a schedule gets if it has an argument of that name."""


def with_schedule_table(config: RunConfig, *, anew: bool = False) -> RunConfig:
    """Return the config with the table of its custom schedule, if it has one. Raises ValueError.

    anew: compute the table even if the config has one for these settings, since the function may have been edited.
    """
    optimizer = config.optimizer
    if not config.site.trains:
        return config
    is_length_open = config.train.epochs or config.train.auto_steps  # called again once `train.steps` is known
    if is_length_open or not is_custom("schedule", optimizer.schedule):
        return replace(config, optimizer=replace(optimizer, schedule_table=""))
    if not anew and _has_table(optimizer, config.train.steps):
        return config
    return replace(config, optimizer=replace(optimizer, schedule_table=_table(optimizer, config.train.steps)))


def table_after(settings: StepSettings, most_points: int = MAX_POINTS) -> dict[str, Any]:
    """Return the new table, as a setting, if a change to these settings needs one. Raises ValueError."""
    optimizer = settings.optimizer
    if not is_custom("schedule", optimizer.schedule) or _has_table(optimizer, settings.train.steps):
        return {}
    return {SCHEDULE_TABLE: _table(optimizer, settings.train.steps, most_points)}


def unused_arguments(optimizer: OptimizerConfig) -> list[str]:
    """Return the names of the settings that a custom schedule could get, but does not ask for. Raises ValueError."""
    asked = _argument_names(load_part("schedule", optimizer.schedule))
    return [name for name in OF_THE_OPTIMIZER if name not in asked]


def _offered(optimizer: OptimizerConfig, steps: int) -> dict[str, Any]:
    """Return the keyword arguments that the user's function may ask for."""
    total = {"total_steps": max(1, steps - optimizer.schedule_start)}
    return total | {name: getattr(optimizer, name) for name in OF_THE_OPTIMIZER}


def _digest(optimizer: OptimizerConfig, steps: int) -> str:
    arguments = [optimizer.schedule, optimizer.schedule_options, _offered(optimizer, steps)]
    return hashlib.sha256(json.dumps(arguments, sort_keys=True).encode()).hexdigest()[:8]


def _has_table(optimizer: OptimizerConfig, steps: int) -> bool:
    text = optimizer.schedule_table
    return bool(text) and parse_schedule_table(text).made_for == _digest(optimizer, steps)


def _argument_names(function: Callable[..., Any]) -> list[str]:
    """Return the function's parameters after the step, except those that a `partial` has bound."""
    try:
        names = list(inspect.signature(function).parameters)[1:]
    except TypeError, ValueError:  # it is built in, and has no signature
        return []
    return [name for name in names if name not in getattr(function, "keywords", {})]


def _table(optimizer: OptimizerConfig, steps: int, most_points: int = MAX_POINTS) -> str:
    """Evaluate the schedule at every step, and return its table as text."""
    name = f"The schedule {optimizer.schedule!r}"
    offered = _offered(optimizer, steps)
    if offered["total_steps"] > MAX_STEPS:
        raise ConfigError(f"{name} is called for each step, so it can have {MAX_STEPS:,}. Lower train.steps.")
    function = load_part("schedule", optimizer.schedule)
    arguments = {key: offered[key] for key in _argument_names(function) if key in offered}
    arguments |= optimizer.schedule_options
    factors = np.array([_factor(name, function, step, arguments) for step in range(offered["total_steps"])])
    kept, error = _kept_steps(factors, most_points)
    if error > TOLERANCE:
        remedy = "Make it smoother" if most_points == MAX_POINTS else "Resume the run with these settings instead"
        raise ConfigError(f"{name} turns too often to be described by {most_points:,} points. {remedy}.")
    return ScheduleTable(_digest(optimizer, steps), tuple(kept), tuple(factors[kept].tolist())).as_text()


def _factor(name: str, function: Callable[..., Any], step: int, arguments: Mapping[str, Any]) -> float:
    """Call the user's function for one step, and check that it returns a usable factor of the learning rate."""
    try:
        result = function(step, **arguments)
    except Exception as error:  # whatever the user's code raises
        raise PartError(f"{name} fails for step {step}: {type(error).__name__}: {error}") from error
    try:
        factor = math.nan if isinstance(result, str) else float(result)
    except TypeError, ValueError, RuntimeError:
        factor = math.nan
    if not 0 <= factor < math.inf:
        raise ConfigError(
            f"{name} must return a factor of optimizer.lr, a finite number from 0 on, but returns {result!r:.60} for "
            f"step {step}."
        )
    return factor


def _kept_steps(factors: npt.NDArray[np.float64], most_points: int) -> tuple[list[int], float]:
    """Choose the table's points. Return their steps, and the largest relative error of interpolating them.

    The step with the largest error is added until none is left (Douglas & Peucker 1973).
    """
    scale = np.maximum(factors, SMALL * factors.max() or 1.0)

    def segment(first: int, last: int) -> tuple[float, int, int, int]:
        """Return a heap entry: the negated largest error, so that the worst comes first, and three steps."""
        line = np.linspace(factors[first], factors[last], last - first + 1)
        errors = np.abs(factors[first : last + 1] - line) / scale[first : last + 1]
        return -float(errors.max()), first, first + int(errors.argmax()), last

    kept = {0, len(factors) - 1}
    segments = [segment(0, len(factors) - 1)]
    while len(kept) < most_points:
        if -segments[0][0] <= (EXACT if len(kept) < USUAL_POINTS else TOLERANCE):
            break
        _, first, worst, last = heapq.heappop(segments)
        kept.add(worst)
        heapq.heappush(segments, segment(first, worst))
        heapq.heappush(segments, segment(worst, last))
    return sorted(kept), -segments[0][0]
