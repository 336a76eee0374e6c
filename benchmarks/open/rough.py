"""What a real crowd, faults and churn cost an open run: `scripts/bench open --only rough`. See `world.py`.

Goodput is the tokens that the records count each second, over those of a clean round of the same world once it has
settled. Each story plays in a copy of that very round. To save processor time, a microbatch of that world stands for
several. So the clean speed is measured apart, with the real microbatches.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import os
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from multiprocessing.process import BaseProcess
from statistics import fmean, median

from actors.steps.consensus.commit_record import CommitRecord
from benchmarks.open.open_run import OpenRun
from benchmarks.open.world import GC_THRESHOLD, MBIT, OpenRunWorld
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Condition
from sharding.codecs.learning_steps import rounds_between_sums
from tests.worlds.steps.open_world import Member

HOUR_S = 3600.0
DAY_S = 24 * HOUR_S
MEDIAN_STAY_S = 4 * HOUR_S
LASTING_S = HOUR_S
"""For so long does a machine have a thin uplink, a game, a flapping link or restarts."""
FIRST_CROWDS = (0, 1, 3, 10, 30)
SHORT_INTERVAL = 2
"""The steps of a round with these."""
ROUGH_ROUNDS = 8
THIN_DOWNLINK = 40 * MBIT
THIN_ROUNDS = 3
"""The run has this many rounds to get over it."""
MOST_MICROBATCHES = 2048
"""Those of a round are merged until they are about so few."""
IDLE_ROUNDS = 3
WATCHED_ROUNDS = 2
"""The extra checks of newcomers slow the first rounds, which would flatter every goodput."""
MOST_SETTLING_ROUNDS = 12


def _nan(world: OpenRunWorld, node: Member) -> None:
    world.shards.engines[node.peer].glitches += 1


def _thin_uplink(world: OpenRunWorld, node: Member) -> None:
    uplink = world.site(node.name).up
    world.kernel.after(LASTING_S, setattr, uplink, "rate", uplink.rate)
    uplink.rate = MBIT


def _repeatedly(world: OpenRunWorld, node: Member, every_s: float, strike: Callable[[], None]) -> None:
    def if_up() -> None:
        if node.condition is Condition.UP:
            strike()

    for number in range(int(LASTING_S / every_s)):
        world.kernel.after(number * every_s, if_up)


def _huge_part(world: OpenRunWorld, node: Member) -> None:
    world.part_factors[node.name] = 100.0


Fault = Callable[[OpenRunWorld, Member], None]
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
    victim: Callable[[OpenRunWorld], Member]
    in_average: bool = False
    """Whether it comes in the middle of the average, instead of the middle of the work."""
    rounds: int = 1


def _home(world: OpenRunWorld) -> Member:
    return world.contributors_of(1)[0]


STORIES = {
    **{name: Story(fault, _home) for name, fault in HOME_FAULTS.items()},
    **{f"holder_{name}": Story(fault, lambda world: world.named("s1h0")) for name, fault in FOUNDER_FAULTS.items()},
    "leader_reboot": Story(FOUNDER_FAULTS["reboot"], lambda world: world.leader),
    "leader_reboot_in_average": Story(FOUNDER_FAULTS["reboot"], lambda world: world.leader, in_average=True),
    "thin_uplink_in_average": Story(_thin_uplink, _home, in_average=True, rounds=2),
    "sleep_in_average": Story(HOME_FAULTS["sleep"], _home, in_average=True),
}


def _next_round(world: OpenRunWorld, what: str) -> CommitRecord:
    record = world.next_round(12 * HOUR_S)
    summary = str(world.profiles[-1]).partition("\n")[0]
    homes = {node.name for node in world.contributors}
    seats = Counter((record.stages[name], name in homes) for name, work in record.work.items() if work)
    stages = " ".join(f"{seats[stage, False]}+{seats[stage, True]}" for stage in range(world.setup.stages))
    sys.stderr.write(f"{what}: {summary}; {_dropped(record):.1%} dropped; cards+homes {stages}\n")
    return record


def _noted(found: dict[str, float]) -> dict[str, float]:
    """Write figures out at once, so that a study that is interrupted leaves what it has finished."""
    sys.stderr.writelines(f"  {name} {value:.6g}\n" for name, value in found.items())
    return found


def _dropped(record: CommitRecord) -> float:
    return record.dropped_tokens / (record.tokens + record.dropped_tokens)


def _settle(world: OpenRunWorld, what: str) -> None:
    """Run to the first round in which nobody comes or moves, and whose members have all worked before."""
    for _ in range(MOST_SETTLING_ROUNDS):
        before = world.rounds[-1][1] if world.rounds else None
        _next_round(world, what)
        members = world.rounds[-1][1].members
        if before is not None and before.members == members and len(members) == len(world.up()):
            break


def seated(run: OpenRun, *, has_door: bool = False) -> OpenRunWorld:
    """Return an old run with the plan's seats, after short rounds that have measured them. The next one is whole."""
    world = OpenRunWorld.with_seats(run, run.planned_seats(), growth=2.0, has_door=has_door)
    while len(world.rounds) < 2 or world.setup.rounds.length(world.rounds[-1][1].step) < run.setup.averaging.interval:
        _next_round(world, "settling")
    return world


def growing_crowd(world: OpenRunWorld, sizes: Sequence[int] = FIRST_CROWDS) -> dict[str, float]:
    """Let homes come in a random order. Return the speeds with the first few that meet the minimums."""
    homes = list(world.open_run.homes)
    world.kernel.rng.shuffle(homes)
    speeds = {}
    for size in sizes:
        while len(world.door.waiting) + len(world.contributors) < size:
            world.door.come([homes.pop()])
        _settle(world, f"{size} homes")
        speeds[f"tokens_per_s_{size}_homes"] = world.speed()
    return speeds | {"worst_newcomer_ratio": min(later / earlier for earlier, later in pairwise(speeds.values()))}


class Copies:
    """Plays stories in forked processes, so that all begin alike. Each waits until a core is free."""

    def __init__(self) -> None:
        self._forking = multiprocessing.get_context("fork")
        self._cores = self._forking.Semaphore(os.cpu_count() or 1)
        self._results = self._forking.SimpleQueue()
        self._children: dict[str, BaseProcess] = {}

    def start(self, name: str, play: Callable[[], float]) -> None:
        """Let a copy of this process, as it is now, find a figure."""

        def child() -> None:
            with self._cores:
                self._results.put(_noted({name: play()}))

        self._children[name] = self._forking.Process(target=child)
        self._children[name].start()

    def figures(self) -> dict[str, float]:
        """Wait for all. Raises RuntimeError if a story has broken its world."""
        found: dict[str, float] = {}
        for name, child in self._children.items():
            child.join()
            if child.exitcode:
                raise RuntimeError(f"the story {name} has broken its world")
            found |= self._results.get()
        return found


def worst_speed(world: OpenRunWorld, name: str) -> float:
    """Let a story's fault happen now, and return the tokens/s of its worst round."""
    story = STORIES[name]
    story.fault(world, story.victim(world))
    speeds = []
    for _ in range(story.rounds):
        _next_round(world, name)
        speeds.append(world.speed())
    return min(speeds)


def steps_lost_by_reboot(world: OpenRunWorld) -> float:
    """Switch all founders of an open stage off for five minutes, and return how many steps the run goes back."""
    step = world.leader.core.context.step
    for node in world.up():
        if node.core.stage == 1 and node not in world.contributors:
            world.switch_off(node, 300.0)
    return step - _next_round(world, "holders reboot").step


def dropped_by_outage(world: OpenRunWorld) -> float:
    """Cut the lab's link for a minute, and return the share of the round that is dropped."""
    world.begin(WorldFault(world.now, "partition", tuple(node.name for node in world.contributors), 60.0))
    planned = world.setup.most_microbatches * world.setup.tokens_per_microbatch
    return 1 - _next_round(world, "lab outage").tokens / planned


def speed_with_thin_downlink(world: OpenRunWorld) -> float:
    """Let one home's downlink fall for good, and return the tokens/s once the run has had its time."""
    world.site(_home(world).name).down.rate = THIN_DOWNLINK
    for _ in range(THIN_ROUNDS + 1):
        _next_round(world, "thin downlink")
    return world.speed()


def plain_speed(world: OpenRunWorld, what: str) -> float:
    """Finish the round, and return its tokens/s."""
    _next_round(world, what)
    sys.stderr.write(f"{world.profiles[-1]}\n")
    return world.speed()


def real_speed(run: OpenRun) -> float:
    """Return the tokens/s of clean rounds, of which the usual share carries the codec's sums."""
    world = seated(run)
    last_step = world.rounds[-1][1].step + run.setup.averaging.interval - 1
    world.until(lambda: world.leader.core.step >= last_step or world.is_averaging)

    def with_sums() -> float:
        world.collect_sums_in(last_step)
        return plain_speed(world, "with the codec's sums")

    copies = Copies()
    copies.start("sums_tokens_per_s", with_sums)
    plain = plain_speed(world, "clean")
    (sums,) = copies.figures().values()
    share = 1 / rounds_between_sums(run.config.averaging)
    return 1 / ((1 - share) / plain + share / sums)


def single_faults(world: OpenRunWorld, copies: Copies) -> None:
    """Play a clean round, and let each story begin in a copy of it."""

    def start_stories(*, in_average: bool) -> None:
        for name, story in STORIES.items():
            if story.in_average == in_average:
                copies.start(f"speed_{name}", partial(worst_speed, world, name))

    last = world.profiles[-1]
    whole_tokens = world.setup.most_microbatches * world.setup.tokens_per_microbatch
    world.run(last.work_s * whole_tokens / last.tokens / 2)
    copies.start("speed_thin_downlink", partial(speed_with_thin_downlink, world))
    copies.start("steps_lost_by_holders_reboot", partial(steps_lost_by_reboot, world))
    copies.start("dropped_by_lab_outage", partial(dropped_by_outage, world))
    start_stories(in_average=False)
    world.until(lambda: world.is_averaging)
    world.run(last.average_s / 2)
    start_stories(in_average=True)
    plain_speed(world, "clean")


class RoughDay:
    """From now on, each machine has one fault a day. Homes go without a word, and one like each comes to the door."""

    def __init__(self, world: OpenRunWorld, *, has_faults: bool = True) -> None:
        self._world = world
        self.says_goodbye = False
        self._rng = world.kernel.rng
        self._began = world.now
        self.departures = 0
        self.struck: list[str] = []
        self._every(MEDIAN_STAY_S / math.log(2) / len(world.contributors), self._depart)
        if has_faults:
            self._every(DAY_S / len(world.nodes), self._strike)

    def _every(self, gap_s: float, act: Callable[[], None]) -> None:
        """Act once in each gap, at a random time. A short day would otherwise be calm or wild by chance."""
        self._world.kernel.after(self._rng.uniform(0, gap_s), act)
        self._world.kernel.after(gap_s, self._every, gap_s, act)

    def _depart(self) -> None:
        world = self._world
        node = self._rng.choice([node for node in world.contributors if node.condition is Condition.UP])
        if self.says_goodbye:
            world.fault("leave", node)
        else:
            world.switch_off(node)
        world.door.come([world.machines[node.name].planned])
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


def rough_day(world: OpenRunWorld, rounds: int = ROUGH_ROUNDS) -> dict[str, float]:
    """Return the figures of rough rounds after a clean one, with a validation, a checkpoint and the codec's sums."""
    clean_speed = world.speed()
    step = world.rounds[-1][1].step
    interval = world.setup.averaging.interval
    due = step + rounds // 2 * interval
    world.change_setup(checkpoint_interval=due, train=replace(world.setup.train, validate_every=due))
    world.collect_sums_in(step + 2 * interval - 1)
    saved = len(world.store.complete)
    day = RoughDay(world)
    idle = []
    for _ in range(rounds):
        _next_round(world, "rough")
        idle.append(day.idle_seat_share())
    return {
        "rough_goodput": world.speed(rounds) / clean_speed,
        "idle_seat_share": fmean(idle),
        "join_minutes": day.join_minutes(world.rounds[-2][0]),
        "rough_departures": day.departures,
        "rough_faults": len(day.struck),
        "rough_checkpoints": len(world.store.complete) - saved,
    }


def faults_and_churn(run: OpenRun) -> dict[str, float]:
    """Return the figures of a full run, at whose door the rest of the crowd waits.

    Its checkpoint has the bytes that `ROUGH_ROUNDS` have on average.
    """
    saved_share = ROUGH_ROUNDS * run.setup.averaging.interval / run.config.checkpoint.interval
    merged = run.merged(max(1, run.setup.most_microbatches // MOST_MICROBATCHES))
    world = seated(replace(merged, saved_share=saved_share), has_door=True)
    world.change_setup(layout=run.setup.layout, watches_joiners=True)
    taken = {machine.planned.name for machine in world.machines.values()}
    world.door.come([home for home in run.homes if home.name not in taken])
    for _ in range(WATCHED_ROUNDS):
        _next_round(world, "watched as newcomers")
    copies = Copies()
    single_faults(world, copies)
    clean = world.speed()
    found = _noted({"merged_tokens_per_s": clean, "clean_round_minutes": world.profiles[-1].seconds / 60})
    found |= _noted(rough_day(world))
    found |= copies.figures()
    goodputs = {f"goodput_{name}": found.pop(f"speed_{name}") / clean for name in STORIES}
    found["thin_downlink_goodput"] = found.pop("speed_thin_downlink") / clean
    return found | _noted(goodputs | {"worst_fault_goodput": min(goodputs.values())})


def full_run(run: OpenRun) -> dict[str, float]:
    """Return all figures of a run and its crowd."""
    plan = run.plan().best
    found = _noted({"planned_tokens_per_s": plan.tokens_per_s, "planned_goodput": plan.goodput})
    found |= _noted({"clean_tokens_per_s": real_speed(run)})
    found |= faults_and_churn(run)
    found["rough_tokens_per_s"] = found["rough_goodput"] * found["clean_tokens_per_s"]
    found["plan_error"] = abs(plan.tokens_per_s * plan.goodput / found["rough_tokens_per_s"] - 1)
    found["plan_error_clean"] = abs(plan.tokens_per_s / found["clean_tokens_per_s"] - 1)
    return found | _noted(first_homes(run))


def first_homes(run: OpenRun) -> dict[str, float]:
    """Return the speeds of a run with short rounds and without the codec's sums, to which the first homes come."""
    return growing_crowd(OpenRunWorld(replace(run, sums=0).shortened(SHORT_INTERVAL).with_rounds(growth=0.0)))


def _measured(study: Callable[[OpenRun], dict[str, float]]) -> tuple[dict[str, float], float]:
    """Return the figures of the shipped run, and their core-minutes."""
    began = sum(os.times()[:4])
    gc.set_threshold(GC_THRESHOLD)
    found = study(OpenRun.shipped())
    return found, (sum(os.times()[:4]) - began) / 60


def figures() -> dict[str, float]:
    """Return those of `--only rough`."""
    found, minutes = _measured(full_run)
    return found | {"rough_core_minutes": minutes}


def steady_churn(run: OpenRun, kinds: Sequence[str] = ("kill", "leave")) -> dict[str, float]:
    """Return the figures of the plan's machines: of a calm round, and of three rounds with each kind of departure."""
    world = OpenRunWorld.as_planned(run)
    for _ in range(2):
        _next_round(world, "calm")
    calm = world.speed()
    found = {"plan_error": abs(run.plan().best.tokens_per_s / calm - 1)}
    day = RoughDay(world, has_faults=False)
    for kind in kinds:
        day.says_goodbye = kind == "leave"
        for _ in range(IDLE_ROUNDS):
            _next_round(world, kind)
        found["goodput_graceful" if day.says_goodbye else "goodput"] = world.speed(IDLE_ROUNDS) / calm
    return found | {"join_minutes": day.join_minutes(world.rounds[-2][0])}


def churn_figures() -> dict[str, float]:
    """Return those of `--only virtual`."""
    found, minutes = _measured(steady_churn)
    return found | {"core_minutes": minutes}
