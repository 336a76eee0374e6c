"""Three hundred homes with the real step protocol in virtual time, with checks and checkpoints.

How the run is scaled down:

- A step has 8 microbatches for each replica, and not 41. Their passes are so much longer that the planner
  expects a round's steps to take as long as in the real run. That includes the time of activations on the links.
- Averages and states take the uplinks with their real bytes, in chunks of 2 and 4 MB. A state gets a third of an
  uplink, which is what the plan leaves idle. Other messages, and checkpoints, take no bandwidth.
- Gossip is replaced by its result: each member hears of a death within seconds. Heartbeats come every 8 s, not 2 s.
"""

from __future__ import annotations

import math
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean, median
from typing import Any
from unittest.mock import patch

import numpy as np

from actors.steps.averaging import allreduce
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import StepProfile
from actors.steps.consensus.committed_view import Voter
from actors.steps.core import arrays, effects, events
from actors.steps.core.setup import ConsensusConfig, StepSetup
from actors.steps.core.shard_jobs import COUNTED, ChunkOf
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.protocol import StepProtocol
from actors.steps.state_transfer.chunks import ChunksInMemory
from actors.steps.state_transfer.messages import StateChunk, TransferKind
from orchestrator.config.loading import load
from orchestrator.installation.run_configs import OPEN_PARTICIPANTS, RUN_CONFIGS
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.machines.participants_file import read_participants
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, StageReplica
from orchestrator.planning.steps.planned_step import PlannedStep
from orchestrator.simulation.faults import WorldFault
from orchestrator.simulation.network import Quality
from orchestrator.simulation.steps.exact_model import LENGTH
from orchestrator.simulation.steps.world import StepWorld
from orchestrator.simulation.world import Condition, Node
from sharding.config import AveragingConfig
from sharding.plan.partition import partition, trained_parameters
from sharding.plan.presets import PRESETS
from sharding.train_config import TrainConfig

Member = Node[StepProtocol]

MICROBATCHES = 8
"""Of a step, for each replica of a stage."""
CHUNK_BYTES = 2e6
"""For which each element of an average stands."""
STATE_CHUNK_BYTES = 4e6
CATCH_UP_SHARE = 1 / 3
HEARTBEAT_S = 8.0
DELAY_S = 0.025
FAST = HomeConnection.of_mbps(20, 0, 1e3 * DELAY_S)
SLOW = HomeConnection.of_mbps(5, 0, 1e3 * DELAY_S)
SLOW_EVERY = 10
"""Every tenth home has the slow uplink, and half the speed."""
CHECKPOINT_ROUNDS = 2
CHURN_ROUNDS = 3
"""The first kind of churn begins at a commit and lasts for so many rounds. Another kind follows for one round."""
PATIENCE = 3
"""Predicted rounds for which anything is awaited."""
MEDIAN_STAY_S = 4 * 3600.0


@dataclass(frozen=True)
class Sizes:
    """Of the run that is simulated."""

    stages: int
    replicas: int
    step_s: float
    """Without averaging."""
    average_bytes: float
    state_bytes: float
    interval: int = 4

    def planned(self, microbatch_s: float) -> PlannedStep:
        """Return the scaled step as the planner sees it, if a fast home takes this long for a microbatch."""
        replicas = [
            StageReplica(stage, 2 * microbatch_s, SLOW) if is_slow(n) else StageReplica(stage, microbatch_s, FAST)
            for stage in range(self.stages)
            for n in range(self.replicas)
        ]
        boundaries = [BoundaryBytes(0, 0)] * (self.stages - 1)
        averages = [CHUNK_BYTES * self.chunks] * self.stages
        schedule = schedule_of(TrainConfig())
        return PlannedStep(replicas, MICROBATCHES * self.replicas, boundaries, averages, schedule, 0, 0, self.interval)

    @property
    def chunks(self) -> int:
        """Of an average."""
        return max(LENGTH, round(self.average_bytes / CHUNK_BYTES))

    @property
    def microbatch_s(self) -> float:
        """With which the scaled step takes about `step_s`."""
        return self.step_s / self.planned(1.0).forecast().pipeline.seconds


@contextmanager
def scaled_chunks() -> Iterator[None]:
    """Make each element a chunk for `Homes`. An average then has 14 MB under way, and 8 MB in a real run."""
    with patch.object(arrays, "CHUNK", 1), patch.object(allreduce, "WINDOW", 1):
        yield


def is_slow(number: int) -> bool:
    """Whether the home with this number is a slow one."""
    return number % SLOW_EVERY == SLOW_EVERY - 1


def _is_slow(name: str) -> bool:
    return is_slow(int(name.rpartition("r")[2]))


def _uplink(name: str) -> float:
    return (SLOW if _is_slow(name) else FAST).up


class _Protocol(StepProtocol):
    """It reports the rate of its uplink, as a participant's profiler does."""

    def __init__(self, setup: StepSetup, me: Voter, *given: Any, **named: Any) -> None:
        named["profile"] = lambda: StepProfile(seconds=1.0, up_bytes_per_s=_uplink(me.name))
        super().__init__(setup, me, *given, **named)


class Homes(StepWorld):
    """The first round has a single step, from which the leader learns speeds and uplinks. Its average takes no time."""

    def __init__(self, sizes: Sizes, seed: int = 1) -> None:
        self._sizes = sizes
        self._state_chunks = max(LENGTH + 1, round(sizes.state_bytes / STATE_CHUNK_BYTES))
        self._free_at: defaultdict[tuple[str, bool], float] = defaultdict(float)
        """(Home, whether for newcomers) -> until when its uplink is busy."""
        self._churn = ""
        self.arrived_at: dict[str, float] = {}
        self.joined_at: dict[str, float] = {}
        """Newcomer -> when it has first counted a microbatch."""
        super().__init__(
            seed,
            [sizes.replicas] * sizes.stages,
            Quality(DELAY_S, 0.0),
            make=_Protocol,
            steps=10**6,
            num_microbatches=MICROBATCHES * sizes.replicas,
            max_in_flight=2 * sizes.stages,
            averaging=AveragingConfig(sizes.interval, growth=sizes.interval),
            consensus=ConsensusConfig(check_share=0.02),
            checkpoint_interval=CHECKPOINT_ROUNDS * sizes.interval,
            validate_every=0,
            min_timeout_s=40.0,
            heartbeat_s=HEARTBEAT_S,
            smallest_chunk=1,
            gradient_layouts=(),
        )
        schedule = schedule_of(self.setup.train)
        microbatch_s = sizes.microbatch_s
        self.shards.job_seconds = lambda job: microbatch_s * schedule.cost(job.kind)

    @property
    def steps(self) -> int:
        """The steps that are committed."""
        return len(self.committed_at)

    def welcome(self) -> None:
        """Let a newcomer ask for a stage."""
        name = f"newcomer{len(self.arrived_at)}"
        self.arrived_at[name] = self.now
        self.begin(WorldFault(self.now, "join", (name,), 0.0))

    def run_until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Run until a condition holds, or for so long."""
        end = self.now + seconds
        while not condition() and self.now < end:
            self.run(1.0)

    def churn(self, kind: str) -> None:
        """From now on, homes go (`kill` or `leave`) so that half stay less than four hours, and as many come."""
        is_new = not self._churn
        self._churn = kind
        if is_new:
            self._replace()

    def _replace(self) -> None:
        staying = [one for one in self.up() if not one.core.context.process.leaving]
        self.begin(WorldFault(self.now, self._churn, (self.kernel.rng.choice(staying).name,), 0.0))
        self.welcome()
        self.kernel.after(self.kernel.rng.expovariate(len(self.members) * math.log(2) / MEDIAN_STAY_S), self._replace)

    def rounds(self, count: int, patience_s: float) -> float:
        """Run until so many more rounds are committed, each within a limit; return the steps a second."""
        began = self.now
        first = self.steps
        for _ in range(count):
            before = self.steps
            self.run_until(partial(lambda steps: self.steps > steps, before), patience_s)
            if self.steps == before:
                break
        return (self.steps - first) / (self.now - began)

    def give(self, node: Member, event: Any) -> None:
        """Stretch gradients and states to their sizes."""
        match event:
            case events.ShardsReady():
                self.shards.engines[node.peer].speed = 1.0 + _is_slow(node.name)
                event = replace(event, gradient_length=self._sizes.chunks, state_length=self._state_chunks)
                event = replace(event, initial=node.name not in self.arrived_at)  # else it would replay all averages
            case events.GradientExported(values=np.ndarray() as values):
                event = replace(event, values=np.pad(values, (0, self._sizes.chunks - LENGTH)))
            case events.StateExported():
                state = self.shards.engines[node.peer].state()
                padded = np.pad(state, (0, self._state_chunks - len(state)))
                event = events.StateExported(event.commit, ChunksInMemory(padded, 1))
            case events.Computed(job) if job.kind in COUNTED and node.name in self.arrived_at:
                self.joined_at.setdefault(node.name, self.now)
        super().give(node, event)

    def perform(self, node: Member, effect: Any) -> None:
        """Shorten them again, and let their chunks wait for the uplink."""
        match effect:
            case effects.ApplyUpdate(average=np.ndarray() as average):
                effect = replace(effect, average=average[:LENGTH])
            case effects.LoadState():
                engine = self.shards.engines[node.peer]
                engine.fetched = {chunk: one for chunk, one in engine.fetched.items() if chunk <= LENGTH}
            case effects.Send(to, GradientSlice() | StateChunk() as message, payload) if self.steps:
                is_fetched = isinstance(message, StateChunk)
                is_state = isinstance(message, StateChunk) and message.part is TransferKind.STATE
                tensors = (payload.source.read(payload.chunk),) if isinstance(payload, ChunkOf) else payload
                assert isinstance(tensors, tuple)
                nbytes = len(tensors[0]) * (STATE_CHUNK_BYTES if is_state else CHUNK_BYTES)
                seconds = nbytes / _uplink(node.name) / (CATCH_UP_SHARE if is_fetched else 1)
                queue = node.peer, is_fetched
                self._free_at[queue] = at = max(self.now, self._free_at[queue]) + seconds
                self.kernel.at(at + DELAY_S, self._arrive, node, to, events.Received(node.peer, message, tensors))
                return
        super().perform(node, effect)

    def _arrive(self, sender: Member, to: str, event: events.Received) -> None:
        if sender.condition is Condition.UP:
            self.deliver(self.nodes[to], self.nodes[to].generation, event)


def real_sizes() -> Sizes:
    """Return the sizes of Llama's 8B in six stages of 50 homes, with the bytes that uplinks of 20 Mbit/s allow."""
    settings = [f"model.{name}={value}" for name, value in PRESETS["8b"].items()]
    settings += ["model.subspace=192", "codec.ratio=128", "codec.predicted_ids=1024", "train.num_microbatches=2048"]
    settings += ["averaging.interval=16", "averaging.bits=2", "layout.stages=6", "layout.replicas=50"]
    config = load(str(RUN_CONFIGS / "open_8b.yaml"), settings)
    home = read_participants(str(OPEN_PARTICIPANTS), float)[-1]
    machines = [home] * (config.layout.stages * config.layout.replicas)
    stages = partition(config.model, config.layout.stages)
    groups = tuple(tuple(range(stage.index, len(machines), len(stages))) for stage in stages)
    layout = RunLayout(tuple(len(stage.layers) for stage in stages), groups, 1, config.train.num_microbatches, 24)
    planned = LayoutForecasts(config, machines).forecast(layout)
    parameters = fmean(trained_parameters(config.model, stage) for stage in stages)
    average_bytes = fmean(planned.step.gradient_bytes)
    step_s = planned.forecast.pipeline.seconds
    return Sizes(len(stages), len(groups[0]), step_s, average_bytes, 8 * parameters, config.averaging.interval)


def figures(sizes: Sizes | None = None, kinds: Sequence[str] = ("kill", "leave")) -> dict[str, float]:
    """Return the figures of one run: a calm round, and then some rounds with each kind of churn.

    `join_minutes` has the newcomers that have come two calm rounds before the end, or earlier. One that has not worked
    by then, also because it has gone, has waited for ever.
    """
    sizes = sizes or real_sizes()
    began = time.process_time()
    predicted_s = sizes.planned(sizes.microbatch_s).forecast().seconds
    patience_s = PATIENCE * predicted_s * sizes.interval
    with scaled_chunks():
        world = Homes(sizes)
        world.rounds(1, patience_s)
        calm = world.rounds(1, patience_s)
        found = {"plan_error": abs(predicted_s * calm - 1)}
        _report(found)
        for kind in kinds:
            world.churn(kind)
            speed = world.rounds(CHURN_ROUNDS if kind == kinds[0] else 1, patience_s)
            found["goodput" if kind == "kill" else "goodput_graceful"] = speed / calm
            _report(found | {"departures": len(world.arrived_at), **world.notes})
    early = world.now - 2 * sizes.interval / calm
    waits = [world.joined_at.get(name, math.inf) - at for name, at in world.arrived_at.items() if at < early]
    found["join_minutes"] = median(waits or [math.nan]) / 60
    return found | {"core_minutes": (time.process_time() - began) / 60}


def _report(found: dict[str, float]) -> None:
    sys.stderr.write(", ".join(f"{name} {value:.3g}" for name, value in found.items()) + "\n")
