"""How many more contributors a run can take now. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Set

from actors.interface.status import MeshStatus, RunPhase
from actors.steps.consensus.planned_route import MOST_STAGE_SEATS
from actors.steps.rounds.led_slot import PauseReason
from orchestrator.config.checks import run_shape
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.open_forecasts import has_flowing_rounds

CHECKED_REPLICAS = 3
"""Wrong work is convicted only among this many replicas, so a stage takes them also if it gets no faster."""
HEADROOM = 1.25
"""Open stages may be this much faster than the slowest reserved one, since somebody is always leaving."""
SOURCES = 3
"""A newcomer fetches its state from at least this many replicas, where a stage has them."""
MAX_MEMBERS = 1000


def present(status: MeshStatus) -> set[str]:
    """Return the names of the contributors' machines that have a stage, and of all that wait for one."""
    return {one.name for one in status.contributors if not one.is_convicted} | set(status.without_stage)


def joining(status: MeshStatus) -> set[str]:
    """Return those of `present` that do not compute yet."""
    return present(status) - {one.name for one in (*status.votes, *status.non_voters)}


def room(config: RunConfig, status: MeshStatus, stuck: Set[str] = frozenset()) -> int:
    """Return how many machines may be admitted: as many as the replicas can feed at once, and as the run can use.

    `stuck`: those that have been joining, or leaving, for too long to keep others waiting.
    """
    if status.phase != RunPhase.TRAINING and PauseReason.NO_CARD.value not in status.paused:
        return 0
    members = _members(status)
    coming = len(present(status) - stuck - members)
    opened = [replicas for stage, replicas in _speeds(config, status).items() if stage not in config.layout.reserved]
    fed = sum(max(1, (len(replicas) + config.layout.holders) // SOURCES) for replicas in opened) - coming
    count = max(0, min(fed, free_seats(config, status, stuck), MAX_MEMBERS - len(members) - coming))
    return count if run_shape(config).can_begin(len(members) + coming + count) else 0


def most_seats(config: RunConfig) -> int:
    """Return how many contributors a run takes at most. Larger stages could not check their sums."""
    layout = config.layout
    most = config.public.max_contributors or MAX_MEMBERS
    if has_flowing_rounds(config):
        most = min(most, MOST_STAGE_SEATS * (layout.stages - len(layout.reserved)))
    return most


def free_seats(config: RunConfig, status: MeshStatus, stuck: Set[str] = frozenset()) -> int:
    """Return how many more machines the run can use."""
    here = present(status) - stuck
    free = most_seats(config) - len(here)
    if config.public.max_contributors:
        return free
    speeds = _speeds(config, status, stuck)
    wanted = HEADROOM * min(sum(speeds.pop(stage)) for stage in config.layout.reserved)
    microbatches = config.steering.after(status.changes).newest.train.num_microbatches
    lacking = sum(_lacking(replicas, wanted, microbatches) for replicas in speeds.values())
    return min(free, lacking - len(here - _members(status)))


def _members(status: MeshStatus) -> set[str]:
    return {one.name for one in (*status.votes, *status.non_voters)}


def _speeds(config: RunConfig, status: MeshStatus, without: Set[str] = frozenset()) -> dict[int, list[float]]:
    """Return stage -> the tokens/s of the members that compute it."""
    members = _members(status) - without
    speeds: dict[int, list[float]] = {stage: [] for stage in range(config.layout.stages)}
    for one in status.participants:
        if one.name in members and not one.is_holder:
            speeds[one.stage].append(one.tokens_per_s)
    return speeds


def _lacking(speeds: list[float], wanted: float, microbatches: int) -> int:
    """Return how many more replicas like its own a stage can use. Each needs a microbatch in every step."""
    measured = [speed for speed in speeds if speed > 0]
    needed = math.ceil(wanted * len(measured) / sum(measured)) if measured else 0
    return max(0, max(CHECKED_REPLICAS, min(needed, microbatches)) - len(speeds))
