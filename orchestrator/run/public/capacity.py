"""How many more contributors a run can take now. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Set

from actors.interface.status import MeshStatus, RunPhase
from orchestrator.config.checks import run_shape
from orchestrator.config.run_config import RunConfig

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

    `stuck`: those that have been joining for too long to keep others waiting.
    """
    if status.phase != RunPhase.TRAINING:
        return 0
    members = {one.name for one in (*status.votes, *status.non_voters)}
    speeds: list[list[float]] = [[] for _ in range(config.layout.stages)]
    for one in status.participants:
        if one.name in members and not one.is_holder:
            speeds[one.stage].append(one.tokens_per_s)
    reserved = config.layout.reserved
    opened = [replicas for stage, replicas in enumerate(speeds) if stage not in reserved]
    here = present(status) - stuck
    coming = len(here - members)
    fed = sum(max(1, (len(replicas) + config.layout.holders) // SOURCES) for replicas in opened) - coming
    if config.public.max_contributors:
        used = config.public.max_contributors - len(here)
    else:
        wanted = HEADROOM * min(sum(speeds[stage]) for stage in reserved)
        microbatches = config.steering.after(status.changes).newest.train.num_microbatches
        used = sum(_lacking(replicas, wanted, microbatches) for replicas in opened) - coming
    count = max(0, min(fed, used, MAX_MEMBERS - len(members) - coming))
    return count if run_shape(config).can_begin(len(members) + coming + count) else 0


def _lacking(speeds: list[float], wanted: float, microbatches: int) -> int:
    """Return how many more replicas like its own a stage can use. Each needs a microbatch in every step."""
    measured = [speed for speed in speeds if speed > 0]
    needed = math.ceil(wanted * len(measured) / sum(measured)) if measured else 0
    return max(0, max(CHECKED_REPLICAS, min(needed, microbatches)) - len(speeds))
