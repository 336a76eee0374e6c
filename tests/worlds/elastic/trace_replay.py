"""Replays a trace of real spot instances: machines join a simulated run and disappear as they did.

A backward pass takes twice as long as a forward pass, and a newcomer takes minutes to build its stage and to fetch its
state. Machines disappear without a warning. One whose name returns has a new key and an empty disk.

An unattended run has a checkpoint store, returns to it when a stage is lost, and has its lost voters removed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise

from actors.steps.pipeline.schedules import ONE_F_ONE_B
from actors.steps.shared.shard_jobs import Job
from orchestrator.config.scenarios.trace import TraceLine
from orchestrator.testing.home import Condition
from orchestrator.testing.network import Quality
from sharding.train_config import LostStagePolicy
from tests.worlds.elastic.owner_watch import OwnerWatch
from tests.worlds.steps.world import StepWorld

STALL_S = 60.0
LONG_STALL_S = 300.0
LOOK_S = 10.0
"""Virtual time between two counts of the machines."""
FIRST_S = 1.0
"""Machines that come within this time begin the run together."""
ENDLESS = 1_000_000
"""Steps; the trace ends before."""


@dataclass(frozen=True)
class TraceSetting:
    """The run that a trace is replayed on."""

    stages: int = 4
    microbatches: int = 256
    compute_s: float = 0.75
    """Work of one microbatch at one stage, forward and backward."""
    load_s: float = 45.0
    """Time in which a newcomer fetches its state: 200 MB at about 40 Mbit/s."""
    delay_s: float = 0.05
    max_share: float = 0.5
    seed: int = 1
    unattended: bool = False
    checkpoint_interval: int = 5
    """Of an unattended run. A stage takes `load_s` to read, and its replicas share that time to write it."""
    remove_after_s: float = 120.0


def trace_world(setting: TraceSetting, first: int) -> StepWorld:
    """A world that begins with this many machines, spread evenly over the stages."""
    world = StepWorld(
        setting.seed,
        [first // setting.stages + (stage < first % setting.stages) for stage in range(setting.stages)],
        Quality(setting.delay_s, setting.delay_s / 2),
        steps=ENDLESS,
        num_microbatches=setting.microbatches,
        max_in_flight=2 * setting.stages,
        validate_every=0,
        min_timeout_s=40.0,
        heartbeat_s=2.0,
        max_share=setting.max_share,
        checkpoint_interval=setting.checkpoint_interval if setting.unattended else 0,
        on_stage_lost=LostStagePolicy.ROLLBACK if setting.unattended else LostStagePolicy.WAIT,
    )
    world.storage.stage_s = setting.load_s

    def job_seconds(job: Job) -> float:
        return setting.compute_s * ONE_F_ONE_B.cost(job.kind) * world.kernel.rng.uniform(0.9, 1.1)

    world.shards.load_s = setting.load_s
    world.shards.job_seconds = job_seconds
    return world


@dataclass
class TraceResult:
    """Result of a replay."""

    commits: int = 0
    moves: int = 0
    stalls: int = 0
    """Commits more than `STALL_S` later than in a failure-free run on as many machines, although no stage was empty."""
    empty_s: float = 0.0
    """Seconds in which a stage had no replica with a state."""
    goodput: float = 0.0
    """Committed steps, divided by those of failure-free runs on as many machines."""
    utilisation: float = 0.0
    """Committed work, divided by what all machines could compute without pipeline bubbles and averaging."""
    mean_machines: float = 0.0
    seconds: float = 0.0
    outcome: str = ""
    longest_gap_s: float = 0.0
    """Between two commits, repeated ones included, or from the last one to the end."""
    longest_stall_s: float = 0.0
    """The same, without a failure-free step and without the time in which there were fewer machines than stages."""
    long_stalls: int = 0
    """Such stalls above `LONG_STALL_S`."""
    too_few_s: float = 0.0
    """Seconds with fewer machines than stages."""
    removals: int = 0
    rollbacks: int = 0
    repeated_steps: int = 0
    """That rollbacks have given up. They do not count as commits."""


def failure_free_step(setting: TraceSetting, machines: int) -> float:
    """Seconds of a step of a failure-free run on this many machines."""
    world = trace_world(setting, machines)
    until = 3600.0
    while len(world.committed_at) < 5 and world.now < until:
        world.run(5.0)
    return (world.committed_at[4] - world.committed_at[1]) / 3


class Replay:
    """Replays one trace.

    Args:
        lines: the trace.
        setting: the run.
        hours: length of the replayed part; 0 for the whole trace.

    Raises ValueError if the trace never has a machine for each stage.
    """

    def __init__(self, lines: Sequence[TraceLine], setting: TraceSetting, hours: float = 0.0) -> None:
        self._setting = setting
        begin, first = _beginning(lines, setting.stages)
        rest = [line for line in lines if line.second >= begin + FIRST_S]
        whole = (rest[-1].second if rest else begin) - begin
        self.end = min(whole, 3600 * hours) if hours else whole
        self.world = trace_world(setting, len(first))
        self._owner = OwnerWatch(self.world, setting.remove_after_s) if setting.unattended else None
        names = dict(zip(first, (node.name for node in self.world.nodes.values()), strict=True))
        for number, line in enumerate(rest):
            if line.add:
                names[line.node] = f"{line.node}#{number}"
            act = _arrive if line.add else _remove
            self.world.kernel.at(line.second - begin, act, self.world, names[line.node])
        self._steps: dict[int, float] = {}
        """Machines -> seconds of a failure-free step."""
        self._possible = self._machine_s = 0.0
        self._empty: list[tuple[float, float]] = []
        self._looks: list[tuple[float, int]] = []
        """(Time, number of machines)."""

    def run(self, tell: Callable[[str], None] = lambda text: None) -> TraceResult:
        """Replay it. Raises Violation."""
        told = time.monotonic()
        while self.world.now < self.end:
            self._piece(min(LOOK_S, self.end - self.world.now))
            if time.monotonic() - told > 5.0:
                told = time.monotonic()
                done = f"{self.world.now / 3600:.1f} of {self.end / 3600:.1f} h"
                tell(f"{done}, {len(self.world.committed_at)} steps, {len(self.world.up())} machines")
        return self._result()

    def _piece(self, span: float) -> None:
        world = self.world
        stages = self._setting.stages
        machines = len(world.up())
        if machines >= stages:
            self._possible += span / self._step_of(machines)
        self._machine_s += machines * span
        self._looks.append((world.now, machines))
        began = world.now
        world.run(span)
        held = {node.core.stage for node in world.up() if node.core.commit >= 0}
        if len(held & set(range(stages))) < stages:
            self._empty.append((began, world.now))

    def _step_of(self, machines: int) -> float:
        if machines not in self._steps:
            self._steps[machines] = failure_free_step(self._setting, machines)
        return self._steps[machines]

    def _usual(self, begin: float, end: float) -> float:
        """Seconds of a failure-free step on the fewest machines of a period."""
        there = [machines for at, machines in self._looks if begin - LOOK_S <= at <= end]
        return self._step_of(max(self._setting.stages, min(there, default=self._setting.stages)))

    def _too_few_s(self, begin: float, end: float) -> float:
        return LOOK_S * sum(begin <= at < end and machines < self._setting.stages for at, machines in self._looks)

    def _result(self) -> TraceResult:
        world = self.world
        setting = self._setting
        times = sorted(world.commit_times.values())
        gaps = list(pairwise([*times, world.now]))
        late = [gap for gap in gaps if gap[1] - gap[0] > self._usual(*gap) + STALL_S]
        stalls = [end - begin - self._usual(begin, end) - self._too_few_s(begin, end) for begin, end in late]
        newest = max((node.core.context.decision for node in world.nodes.values()), key=lambda one: one.slot)
        commits = newest.step
        work = commits * setting.microbatches * setting.stages * setting.compute_s
        return TraceResult(
            commits=commits,
            moves=world.invariants.moves,
            stalls=sum(not any(begin < gap[1] and end > gap[0] for begin, end in self._empty) for gap in late),
            empty_s=sum(end - begin for begin, end in self._empty),
            goodput=commits / self._possible if self._possible else 0.0,
            utilisation=work / self._machine_s if self._machine_s else 0.0,
            mean_machines=self._machine_s / self.end if self.end else 0.0,
            seconds=self.end,
            outcome=world.why_unrecoverable(),
            longest_gap_s=max((end - begin for begin, end in gaps), default=world.now),
            longest_stall_s=max([0.0, *stalls]) if times else world.now,
            long_stalls=sum(stall > LONG_STALL_S for stall in stalls),
            too_few_s=self._too_few_s(0.0, world.now),
            removals=self._owner.removals if self._owner is not None else 0,
            rollbacks=len(newest.rollbacks),
            repeated_steps=sum(step - commit for step, commit in newest.rollbacks),
        )


def _beginning(lines: Sequence[TraceLine], stages: int) -> tuple[float, list[str]]:
    """Return when the trace first has a machine for each stage, and its machines then. Raises ValueError."""
    present: dict[str, None] = {}
    begin = math.inf
    for line in lines:
        if line.second >= begin + FIRST_S:
            if len(present) >= stages:
                break
            begin = math.inf
        if line.add:
            present[line.node] = None
        else:
            present.pop(line.node, None)
        if len(present) >= stages:
            begin = min(begin, line.second)
    if len(present) < stages:
        raise ValueError(f"The trace never has {stages} machines at once, one for each stage.")
    return begin, list(present)


def _arrive(world: StepWorld, name: str) -> None:
    world.arrive(name)
    world.peers.review()


def _remove(world: StepWorld, name: str) -> None:
    node = world.named(name)
    if node.condition is not Condition.CRASHED:
        world.crash(node)
        world.peers.review()
