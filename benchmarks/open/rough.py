"""What faults and churn cost an open run: `scripts/bench open --only rough`. The world is that of `rough_homes.py`.

Goodput is the tokens that the records count each second, over those of a clean round of the same world. A short one
comes before that, since nobody's speed is known at first.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from statistics import fmean, median
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.core.setup import ConsensusConfig
from benchmarks.open.flow_world import Member
from benchmarks.open.predicted import plan_numbers
from benchmarks.open.rough_homes import MBIT, RoughHomes, Sizes, scaled_chunks
from orchestrator.simulation.world import Condition
from sharding.config import AveragingConfig

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
MEDIAN_STAY_S = 4 * HOUR_S
LASTING_S = HOUR_S
"""For so long does a machine have a thin uplink, a game, a flapping link or restarts."""


def _nan(world: RoughHomes, node: Member) -> None:
    world.shards.engines[node.peer].glitches += 1


def _thin_uplink(world: RoughHomes, node: Member) -> None:
    world.uplink(node.name).rate = MBIT
    world.kernel.after(LASTING_S, setattr, world.uplink(node.name), "rate", world.sizes.home_up)


def _repeatedly(world: RoughHomes, node: Member, every_s: float, strike: Callable[[], None]) -> None:
    def if_up() -> None:
        if node.condition is Condition.UP:
            strike()

    for number in range(int(LASTING_S / every_s)):
        world.kernel.after(number * every_s, if_up)


def _huge_part(world: RoughHomes, node: Member) -> None:
    world.part_factors[node.name] = 100.0


Fault = Callable[[RoughHomes, Member], None]
HOME_FAULTS: dict[str, Fault] = {
    "nan": _nan,
    "thin_uplink": _thin_uplink,
    "sleep": lambda world, node: world.sleep(node, 300.0),
    # A card is idle most of the time, so it must be 28 times slower to leave a tenth of a home's throughput.
    "slower": lambda world, node: world.fault("slow", node, LASTING_S, 28.0),
    "flapping": lambda world, node: _repeatedly(world, node, 240.0, lambda: world.fault("freeze", node, 30.0)),
    "huge_part": _huge_part,
    "restarts": lambda world, node: _repeatedly(world, node, 900.0, lambda: world.switch_off(node, 60.0)),
}
FOUNDER_FAULTS: dict[str, Fault] = {
    "off": lambda world, node: world.switch_off(node),
    "reboot": lambda world, node: world.switch_off(node, 180.0),
}


@dataclass(frozen=True)
class Story:
    """One fault of one machine."""

    fault: Fault
    victim: Callable[[RoughHomes], Member]
    in_average: bool = False
    """Whether it comes in the middle of the average, instead of the middle of the work."""
    rounds: int = 1


def _home(world: RoughHomes) -> Member:
    return world.contributors_of(1)[0]


STORIES = {
    **{name: Story(fault, _home) for name, fault in HOME_FAULTS.items()},
    **{f"holder_{name}": Story(fault, lambda world: world.named("s1h0")) for name, fault in FOUNDER_FAULTS.items()},
    "leader_reboot": Story(FOUNDER_FAULTS["reboot"], lambda world: world.leader),
    "leader_reboot_in_average": Story(FOUNDER_FAULTS["reboot"], lambda world: world.leader, in_average=True),
    "thin_uplink_in_average": Story(_thin_uplink, _home, in_average=True, rounds=2),
    "sleep_in_average": Story(HOME_FAULTS["sleep"], _home, in_average=True),
}


def _speed(world: RoughHomes, rounds: int = 1) -> float:
    """Return the counted tokens/s of the last rounds."""
    tokens = sum(decision.record.tokens for _, decision in world.rounds[-rounds:] if decision.record)
    return tokens / (world.rounds[-1][0] - world.rounds[-rounds - 1][0])


def _next_round(world: RoughHomes, what: str) -> CommitRecord:
    record = world.next_round(12 * HOUR_S)
    minutes = (world.rounds[-1][0] - world.rounds[-2][0]) / 60
    dropped = record.dropped_tokens / (record.tokens + record.dropped_tokens)
    working = sum(map(bool, record.work.values()))
    sys.stderr.write(
        f"{what}: {minutes:.1f} min, {record.work_seconds / 60:.1f} of work, {dropped:.1%} dropped, {working} parts\n"
    )
    return record


def _warmed_up(sizes: Sizes, **changes: Any) -> RoughHomes:
    """Return a world after a short round, in which its members have measured their speeds."""
    growth = math.ceil(math.sqrt(sizes.interval)) - 1  # the least with which the third round is a full one
    world = RoughHomes(sizes, averaging=AveragingConfig(sizes.interval, growth=growth, flowing=True), **changes)
    _next_round(world, "short")
    world.boundary_s.clear()
    return world


def goodput_of(world: RoughHomes, clean: CommitRecord, name: str) -> float:
    """Play a story right after a clean round, and return the goodput of its worst round."""
    story = STORIES[name]
    clean_speed = _speed(world)
    if story.in_average:
        world.until(lambda: world.is_averaging)
    world.run((clean.seconds - clean.work_seconds if story.in_average else clean.work_seconds) / 2)
    story.fault(world, story.victim(world))
    speeds = []
    for _ in range(story.rounds):
        _next_round(world, name)
        speeds.append(_speed(world))
    return min(speeds) / clean_speed


def _on_a_copy(world: RoughHomes, clean: CommitRecord, name: str) -> float:
    """Play a story in a forked process, so that all begin alike. A world that breaks has no goodput."""
    forking = multiprocessing.get_context("fork")
    result = forking.Value("d", 0.0)
    child = forking.Process(target=lambda: setattr(result, "value", goodput_of(world, clean, name)))
    child.start()
    child.join()
    return float(result.value)


def single_faults(sizes: Sizes, replicas: int = 0, microbatches: int = 16) -> dict[str, float]:
    """Return the goodput of each story, in three stages. With 0 replicas, each is as large as in the plan."""
    replicas = replicas or sizes.homes // (sizes.stages - 1)
    world = _warmed_up(sizes.smaller(3, replicas, microbatches))
    clean = _next_round(world, "clean")
    found = {f"goodput_{name}": _on_a_copy(world, clean, name) for name in STORIES}
    return found | {"worst_fault_goodput": min(found.values())}


class RoughDay:
    """From now on, each machine has one fault a day. Homes go without a word, and another one comes for each."""

    def __init__(self, world: RoughHomes) -> None:
        self._world = world
        self._rng = world.kernel.rng
        self.arrived_at: dict[str, float] = {}
        self.faults = 0
        self._every(MEDIAN_STAY_S / math.log(2) / len(world.contributors), self._replace)
        self._every(DAY_S / len(world.nodes), self._strike)

    def _every(self, mean_s: float, act: Callable[[], None]) -> None:
        def again() -> None:
            act()
            self._every(mean_s, act)

        self._world.kernel.after(self._rng.expovariate(1 / mean_s), again)

    def _replace(self) -> None:
        world = self._world
        world.switch_off(self._rng.choice([node for node in world.contributors if node.condition is Condition.UP]))
        world.contribute()
        self.arrived_at[world.contributors[-1].name] = world.now

    def _strike(self) -> None:
        node = self._rng.choice(self._world.up())
        faults = HOME_FAULTS if node in self._world.contributors else FOUNDER_FAULTS
        self._rng.choice(list(faults.values()))(self._world, node)
        self.faults += 1

    def join_minutes(self, before: float) -> float:
        """Return the median time to a first counted microbatch. Who has none by now has waited for ever."""
        worked_at = self._world.worked_at
        waits = [worked_at.get(name, math.inf) - at for name, at in self.arrived_at.items() if at < before]
        return median(waits or [math.nan]) / 60


def rough_day(sizes: Sizes, rounds: int = 10) -> dict[str, float]:
    """Return the figures of a clean round, and of rough ones after a first in which newcomers begin to queue."""
    world = _warmed_up(sizes, consensus=ConsensusConfig())
    clean = _next_round(world, "clean")
    clean_speed = _speed(world)
    # The busiest uplinks limit the work. Whatever part of it they spend idle counts as filling and draining, queues
    # included, except for the inner steps, during which a card passes nothing on.
    stages = map(world.contributors_of, range(sizes.stages - 1))
    busy_s = max(fmean(world.boundary_s[node.name] for node in homes) for homes in stages)
    lab_s = sum(world.boundary_s[node.name] for node in world.nodes.values() if node not in world.contributors)
    busy_s = max(busy_s, lab_s)
    sys.stderr.write(f"clean: the busiest stage's uplinks have carried its work for {busy_s / 60:.1f} min\n")
    updates_s = sizes.interval * sizes.inner_step_s
    day = RoughDay(world)
    for _ in range(1 + rounds):
        _next_round(world, "rough")
    return {
        "clean_round_minutes": clean.seconds / 60,
        "drain_share": (clean.work_seconds - busy_s - updates_s) / clean.seconds,
        "inner_step_share": updates_s / clean.seconds,
        "clean_tokens_per_s": clean_speed,
        "rough_tokens_per_s": _speed(world, rounds),
        "rough_goodput": _speed(world, rounds) / clean_speed,
        "join_minutes": day.join_minutes(world.rounds[-2][0]),
        "rough_departures": len(day.arrived_at),
        "rough_faults": day.faults,
    }


def figures() -> dict[str, float]:
    """Return all figures."""
    began = sum(os.times()[:4])
    gc.set_threshold(200_000)  # the world has millions of long-lived objects
    plan = plan_numbers()
    with scaled_chunks():
        found = rough_day(Sizes.of(plan)) | single_faults(Sizes.of(plan))
    found["plan_error"] = abs(plan.tokens_per_s_with_churn / found["rough_tokens_per_s"] - 1)
    found["plan_error_clean"] = abs(plan.tokens_per_s / found["clean_tokens_per_s"] - 1)
    return found | {"rough_core_minutes": (sum(os.times()[:4]) - began) / 60}
