"""What a real crowd, faults and churn cost an open run: `scripts/bench open --only rough`. See `crowd.py`.

Goodput is the tokens that the records count each second, over those of a clean round of the same world once it has
settled. Each story plays in a copy of that very round.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import os
import sys
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from statistics import fmean, median
from unittest.mock import patch

from actors.steps.checks import witness
from actors.steps.consensus.commit_record import CommitRecord
from benchmarks.open.crowd import Crowd, CrowdWorld, few_chunks
from benchmarks.open.flow_world import Member
from benchmarks.open.rough_homes import MBIT, RoughHomes
from orchestrator.simulation.faults import WorldFault
from orchestrator.simulation.world import Condition

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
MEDIAN_STAY_S = 4 * HOUR_S
LASTING_S = HOUR_S
"""For so long does a machine have a thin uplink, a game, a flapping link or restarts."""
FIRST_CROWDS = (0, 1, 3, 10, 30)
SHORTENED = 4
"""The rounds with these are so much shorter than the shipped ones."""
IDLE_ROUNDS = 3
MOST_SETTLING_ROUNDS = 12


def _nan(world: RoughHomes, node: Member) -> None:
    world.shards.engines[node.peer].glitches += 1


def _thin_uplink(world: RoughHomes, node: Member) -> None:
    uplink = world.uplink(node.name)
    world.kernel.after(LASTING_S, setattr, uplink, "rate", uplink.rate)
    uplink.rate = MBIT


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
    seats = Counter((record.stages[name], name[0] == "c") for name, work in record.work.items() if work)
    sys.stderr.write(
        f"{what}: {record.tokens / record.seconds:,.0f} tokens/s, {record.work_seconds:.0f} s of work, "
        f"{record.seconds - record.work_seconds:.0f} of average, {_dropped(record):.1%} dropped, cards+homes "
        + " ".join(f"{seats[stage, False]}+{seats[stage, True]}" for stage in range(world.sizes.stages))
        + "\n"
    )
    return record


def _dropped(record: CommitRecord) -> float:
    return record.dropped_tokens / (record.tokens + record.dropped_tokens)


def _settle(world: CrowdWorld, what: str) -> CommitRecord:
    """Return the first whole round in which nobody comes or moves, and whose members have all worked before."""
    for _ in range(MOST_SETTLING_ROUNDS):
        before = world.rounds[-1][1] if world.rounds else None
        record = _next_round(world, what)
        members = world.rounds[-1][1].members
        is_whole = record.commit - record.step == world.sizes.interval
        if is_whole and before is not None and before.members == members and len(members) == len(world.up()):
            break
    return record


def growing_crowd(world: CrowdWorld, sizes: Sequence[int] = FIRST_CROWDS) -> dict[str, float]:
    """Let homes come in a random order. Return the speeds with the first few that meet the minimums."""
    homes = list(world.crowd.homes)
    world.kernel.rng.shuffle(homes)
    speeds = {}
    for size in sizes:
        while len(world.waiting) + len(world.contributors) < size:
            world.come([homes.pop()])
        _settle(world, f"{size} homes")
        speeds[f"tokens_per_s_{size}_homes"] = _speed(world)
    return speeds | {"worst_newcomer_ratio": min(later / earlier for earlier, later in pairwise(speeds.values()))}


def _on_a_copy(play: Callable[[], float]) -> float:
    """Play a story in a forked process, so that all begin alike. Raises RuntimeError if its world breaks."""
    forking = multiprocessing.get_context("fork")
    result = forking.Value("d", 0.0)
    child = forking.Process(target=lambda: setattr(result, "value", play()))
    child.start()
    child.join()
    if child.exitcode:
        raise RuntimeError("a story has broken its world")
    return float(result.value)


def worst_speed(world: RoughHomes, name: str) -> float:
    """Let a story's fault happen now, and return the tokens/s of its worst round."""
    story = STORIES[name]
    story.fault(world, story.victim(world))
    speeds = []
    for _ in range(story.rounds):
        _next_round(world, name)
        speeds.append(_speed(world))
    return min(speeds)


def steps_lost_by_reboot(world: RoughHomes) -> float:
    """Switch all founders of an open stage off for five minutes, and return how many steps the run goes back."""
    step = world.leader.core.context.step
    for node in world.up():
        if node.core.stage == 1 and node not in world.contributors:
            world.switch_off(node, 300.0)
    return step - _next_round(world, "holders reboot").step


def dropped_by_outage(world: RoughHomes) -> float:
    """Cut the lab's link for a minute, and return the share of the round that is dropped."""
    world.begin(WorldFault(world.now, "partition", tuple(node.name for node in world.contributors), 60.0))
    planned = world.setup.most_microbatches * world.setup.tokens_per_microbatch
    return 1 - _next_round(world, "lab outage").tokens / planned


def single_faults(world: RoughHomes, settled: CommitRecord, names: Collection[str] = STORIES) -> dict[str, float]:
    """Play a clean round, and return what each story makes of it."""

    def speeds(*, in_average: bool) -> dict[str, float]:
        chosen = [name for name in names if STORIES[name].in_average == in_average]
        return {name: _on_a_copy(partial(worst_speed, world, name)) for name in chosen}

    world.run(settled.work_seconds / 2)
    found = speeds(in_average=False)
    of_lab = {
        "steps_lost_by_holders_reboot": _on_a_copy(partial(steps_lost_by_reboot, world)),
        "dropped_by_lab_outage": _on_a_copy(partial(dropped_by_outage, world)),
    }
    world.until(lambda: world.is_averaging)
    world.run((settled.seconds - settled.work_seconds) / 2)
    found |= speeds(in_average=True)
    clean = _next_round(world, "clean")
    goodputs = {f"goodput_{name}": speed / _speed(world) for name, speed in found.items()}
    return {
        "clean_round_minutes": clean.seconds / 60,
        "clean_tokens_per_s": _speed(world),
        **goodputs,
        "worst_fault_goodput": min(goodputs.values()),
        **of_lab,
    }


class RoughDay:
    """From now on, each machine has one fault a day. Homes go without a word, and one like each comes to the door."""

    def __init__(self, world: CrowdWorld) -> None:
        self._world = world
        self._rng = world.kernel.rng
        self._began = world.now
        self.departures = 0
        self.struck: list[str] = []
        self._every(MEDIAN_STAY_S / math.log(2) / len(world.contributors), self._depart)
        self._every(DAY_S / len(world.nodes), self._strike)

    def _every(self, gap_s: float, act: Callable[[], None]) -> None:
        """Act once in each gap, at a random time. A short day would otherwise be calm or wild by chance."""
        self._world.kernel.after(self._rng.uniform(0, gap_s), act)
        self._world.kernel.after(gap_s, self._every, gap_s, act)

    def _depart(self) -> None:
        world = self._world
        node = self._rng.choice([node for node in world.contributors if node.condition is Condition.UP])
        world.switch_off(node)
        world.come([world.machines[node.name]])
        self.departures += 1

    def _strike(self) -> None:
        node = self._rng.choice(self._world.up())
        faults = HOME_FAULTS if node in self._world.contributors else FOUNDER_FAULTS
        name = self._rng.choice(list(faults))
        sys.stderr.write(f"rough: {name} at {node.name}\n")
        faults[name](self._world, node)
        self.struck.append(node.name)

    def idle_seat_share(self) -> float:
        """Return the share of the seats whose healthy homes have had them for some rounds, and have earned nothing."""
        world = self._world
        records = [decision.record for _, decision in world.rounds[-IDLE_ROUNDS:] if decision.record]
        seated = [node.name for node in world.contributors if node.condition is Condition.UP]
        since = world.rounds[-IDLE_ROUNDS - 1][0]
        healthy = [name for name in seated if name not in self.struck and world.admitted_at[name] <= since]
        return sum(not any(record.work.get(name) for record in records) for name in healthy) / len(seated)

    def join_minutes(self, before: float) -> float:
        """Return the median time to a first counted microbatch. Who has none by now has waited for ever."""
        world = self._world
        newcomers = {name: at for name, at in world.admitted_at.items() if self._began < at < before}
        return median([world.worked_at.get(name, math.inf) - at for name, at in newcomers.items()] or [math.nan]) / 60


def rough_day(world: CrowdWorld, rounds: int = 8) -> dict[str, float]:
    """Return the figures of the rough rounds after a clean one. Eight have a validation and a checkpoint."""
    clean_speed = _speed(world)
    saved = len(world.store.complete)
    day = RoughDay(world)
    idle = []
    for _ in range(rounds):
        _next_round(world, "rough")
        idle.append(day.idle_seat_share())
    return {
        "rough_tokens_per_s": _speed(world, rounds),
        "rough_goodput": _speed(world, rounds) / clean_speed,
        "idle_seat_share": fmean(idle),
        "join_minutes": day.join_minutes(world.rounds[-2][0]),
        "rough_departures": day.departures,
        "rough_faults": len(day.struck),
        "rough_checkpoints": len(world.store.complete) - saved,
    }


def filled(crowd: Crowd) -> tuple[CrowdWorld, CommitRecord]:
    """Return a run that has taken the best of the crowd, and its first settled round.

    To save time, its first rounds are short, and these homes do not get the extra checks of newcomers.
    """
    world = CrowdWorld(crowd, growth=1.0)
    world.come(crowd.homes)
    with patch.object(witness, "WATCHED_STEPS", 0):
        return world, _settle(world, "filling")


def full_run(crowd: Crowd) -> dict[str, float]:
    """Return the figures of a run at whose door the whole crowd stands."""
    world, settled = filled(crowd)
    found = single_faults(world, settled) | rough_day(world)
    found["plan_error"] = abs(crowd.plan.tokens_per_s_with_churn / found["rough_tokens_per_s"] - 1)
    found["plan_error_clean"] = abs(crowd.plan.tokens_per_s / found["clean_tokens_per_s"] - 1)
    return found


def figures() -> dict[str, float]:
    """Return all figures."""
    began = sum(os.times()[:4])
    gc.set_threshold(200_000)  # the world has millions of long-lived objects
    with few_chunks(SHORTENED):
        found = growing_crowd(CrowdWorld(Crowd.shipped(shortened=SHORTENED)))
    with few_chunks():
        found |= full_run(Crowd.shipped())
    return found | {"rough_core_minutes": (sum(os.times()[:4]) - began) / 60}
