"""The routes that the reference follows with local steps: those of a run's records, or regular ones. No torch.

With local steps, the result depends on which replica has computed which microbatch. So `tessera reference --routes`
reads that from a finished run: from its journal, or from its decisions if its rounds were *flowing* (with overlapping
steps; see `flowing.py`). A run's *steering* is its config with the settings that were changed while it trained.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.round_trace import AveragedChunks, RoundTrace, Timing
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.rounds import undisturbed_rounds
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.files import Journal, placed_lines
from orchestrator.telemetry.records.run_records import LEDGER, records_class
from sharding.plan.steering import Steering

Route = tuple[str, ...]
"""The replica of each stage that counts a microbatch: `("calm-fox", "jade-owl")` for two stages."""


@dataclass(frozen=True)
class RoundRoutes:
    """Who has computed what in one round."""

    first: int
    """The step that begins it."""
    routes: Sequence[Sequence[Route]]
    """The route of each microbatch of each of its steps. One that no stage has counted has empty names."""
    trace: RoundTrace | None = None
    """The order of the passes and the parts of the averages, if the round has flowed."""
    codec_learns: bool = True
    """Whether the codecs have learned from a flowing round."""

    @property
    def steps(self) -> range:
        """The steps of the round."""
        return range(self.first, self.first + len(self.routes))


def regular_routes(config: RunConfig) -> Iterator[RoundRoutes]:
    """Yield rounds in which the microbatches of the run go to the replicas in turn, to the same one in every stage."""
    stages = config.layout.stages
    replicas = config.layout.replicas
    microbatches = config.train.num_microbatches
    for steps in undisturbed_rounds(config):
        numbers = (range(step * microbatches, (step + 1) * microbatches) for step in steps)
        yield RoundRoutes(steps.start, [[(str(number % replicas),) * stages for number in step] for step in numbers])


def flowing_routes(config: RunConfig) -> Iterator[RoundRoutes]:
    """Yield rounds with drawn routes, in which half of a step's microbatches set out before the step before has ended.

    No microbatch is dropped, since a plan counts those as lost time. The replicas have to divide a step's microbatches.
    """
    rng = random.Random(config.train.seed)
    stages = config.layout.stages
    size = config.train.num_microbatches
    names = tuple(map(str, range(config.layout.replicas)))
    averages = tuple(AveragedChunks(stage, 0, len(names), names) for stage in range(stages))
    for steps in config.rounds.starting_at(0):
        routes = []
        for _ in steps:
            shuffled = ([rng.sample(names, len(names)) for _ in range(stages)] for _ in range(size // len(names)))
            waves = [zip(*seats, strict=True) for seats in shuffled]
            routes.append([route for wave in waves for route in wave])
        timings = np.full((stages, len(steps), size), Timing.BACKWARD, np.uint8)
        timings[:-1, 1:, : size // 2] |= Timing.FORWARD_EARLY.value
        nothing = PackedWork.of({}, [()] * stages, len(steps), size)
        yield RoundRoutes(steps.start, routes, RoundTrace(nothing, zlib.compress(timings.tobytes()), (), averages))


def recorded_steering(place: str, config: RunConfig) -> Steering:
    """Return the config with the changes of the run whose output folder this is, or has this file.

    Raises ConfigError.
    """
    path = absolute_path(place, "--routes")
    folder = path.parent if path.is_file() else path
    try:
        newest = max(_decisions(folder), key=lambda decision: decision.slot, default=None)
    except ValueError as error:
        raise ConfigError(f"--routes: {error}") from None
    return config.steering if newest is None else config.steering.after(newest.changes)


def recorded_routes(place: str, config: RunConfig, steering: Steering | None = None) -> list[RoundRoutes]:
    """Return the rounds of a finished run, from its output folder or a file in it. Raises ConfigError."""
    steering = config.steering if steering is None else steering
    path = absolute_path(place, "--routes")
    folder = path.parent if path.is_file() else path
    if _has_flowed(folder):
        return decided_routes(_decisions(folder), config, steering)
    journal = folder / Journal.NAME
    if not journal.is_file():
        raise ConfigError(f"--routes {place} must be the output folder of a run, which has the file {Journal.NAME}.")
    try:
        # After a rollback, a later line replaces the one of the same step.
        newest = {line["step"]: line for _, _, line in placed_lines(journal) if line.get("round")}
        sizes = {step: steering.at(step).train.num_microbatches for step in newest if step < steering.total_steps}
        lines = {step: _routed(newest[step], config.layout.stages, size) for step, size in sizes.items()}
    except OSError as error:
        raise ConfigError(f"--routes: {journal} cannot be read: {error.strerror}.") from None
    except LookupError, TypeError, ValueError, AttributeError:
        raise ConfigError(
            f"--routes: {journal} is not of a run with layout.stages={config.layout.stages} and "
            f"train.num_microbatches={config.train.num_microbatches}. Give the settings of that run."
        ) from None
    if not lines:
        raise ConfigError(f"--routes: {journal} has no round of local steps, so its routes do not matter.")
    rounds: dict[int, list[list[Route]]] = {}
    prepares = config.codec_steps.prepares
    for step in range(steering.total_steps):
        if prepares(step):
            continue
        if step not in lines:
            raise ConfigError(
                f"--routes: {journal} lacks step {step}. The run must have trained all of train.steps="
                f"{config.train.steps}, from the first one on."
            )
        first, routes = lines[step]
        rounds.setdefault(first, []).append(routes)
    if (longest := max(map(len, rounds.values()), default=0)) > steering.longest_round:
        raise ConfigError(
            f"--routes: {journal} has rounds of {longest} steps, more than averaging.interval="
            f"{config.averaging.interval}. Give the settings of that run."
        )
    return [RoundRoutes(first, routes) for first, routes in rounds.items()]


def _decisions(folder: Path) -> Iterable[Decision]:
    return (proven.decision for proven in records_class().decisions_in(folder))


def _has_flowed(folder: Path) -> bool:
    """Whether a run had flowing rounds, whose traces are only in its decisions."""
    try:
        records = (decision.record for decision in _decisions(folder))
        return any(record is not None and record.flows for record in records)
    except ValueError as error:
        raise ConfigError(f"--routes: {error}") from None


def decided_routes(decisions: Iterable[Decision], config: RunConfig, steering: Steering) -> list[RoundRoutes]:
    """Return the rounds of a finished run from its decisions, which are in order. Raises ConfigError."""
    # After a rollback, a later round replaces the one that began with the same step.
    commits = {
        decision.record.step: decision for decision in decisions if decision.record and decision.record.local_steps
    }
    rounds: list[RoundRoutes] = []
    for step in range(steering.total_steps):
        if config.codec_steps.prepares(step) or (rounds and step in rounds[-1].steps):
            continue
        if step not in commits:
            raise ConfigError(
                f"--routes: {LEDGER} lacks step {step}. The run must have trained all of train.steps="
                f"{config.train.steps}, from the first one on."
            )
        rounds.append(_decided_round(commits[step], config.layout.stages, steering))
    return rounds


def _decided_round(decision: Decision, stages: int, steering: Steering) -> RoundRoutes:
    record = decision.record
    assert record is not None and record.local_steps is not None
    trace = record.local_steps.trace
    size = record.local_steps.microbatches
    length = record.commit - record.step
    if record.flows and trace is None:
        raise ConfigError(
            f"--routes cannot follow the flowing round from step {record.step}, because its record does not say in "
            "which order its passes were computed, as happens in large runs and when a member's log is lost."
        )
    had_stages = len(set(record.stages.values()))
    fits = had_stages == stages and size == steering.at(record.step).train.num_microbatches
    if not fits or length > steering.longest_round or record.commit > steering.total_steps:
        raise ConfigError(
            f"--routes: the run had layout.stages={had_stages}, train.num_microbatches={size} and a round of {length} "
            f"steps from step {record.step}. Give the settings of that run."
        )
    names = {(record.stages[name], index): name for name, indices in record.work.items() for index in indices}
    if trace is not None:
        for stage, group in enumerate(trace.uncredited.groups):
            names |= {(stage, index): name for name in group for index in trace.uncredited.work[name]}
    routes = [tuple(names.get((stage, index), "") for stage in range(stages)) for index in range(length * size)]
    by_step = [routes[first : first + size] for first in range(0, len(routes), size)]
    return RoundRoutes(record.step, by_step, trace, decision.codec_learns)


def _routed(line: Mapping[str, Any], stage_count: int, size: int) -> tuple[int, list[Route]]:
    """Return the first step of a journal line's round, and the route of each of its microbatches.

    A line has `"round": [8, ...]`, `"stages": {"calm-fox": 0, ...}` and `"counted": {"calm-fox": [0, 2], ...}`: in a
    round that began with step 8, calm-fox has computed microbatches 0 and 2 of stage 0.
    """
    stages = range(stage_count)
    microbatches = range(size)
    counted_by = {(line["stages"][name], index): name for name, indices in line["counted"].items() for index in indices}
    if len(counted_by) != len(stages) * len(microbatches):
        raise ValueError("the step has other stages or microbatches")
    return int(line["round"][0]), [tuple(counted_by[stage, index] for stage in stages) for index in microbatches]
