"""The shipped open run and its mixed crowd in virtual time, with the real step protocol behind the real door.

The run begins with the lab alone. Checks, validation, checkpoints and rebalancing are on, and each machine has its own
card and uplink, and the host's seconds of `host_time.py`. `rough_homes.py` says what else is scaled down. The codec is
there only by its bytes and its time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from typing import Any
from unittest.mock import patch

from actors.interface.status import ContributorStatus, MeshStatus, ParticipantStatus, RunPhase, VoteStatus
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.core import effects, events
from actors.steps.core.useful_uplink import MBIT
from benchmarks.open import rough_homes
from benchmarks.open.flow_world import Member
from benchmarks.open.predicted import SHIPPED, PlanNumbers, plan_numbers
from benchmarks.open.rough_homes import RoughHomes, Sizes
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.installation.run_configs import MIXED_CROWD
from orchestrator.planning.layouts import host_time
from orchestrator.planning.layouts.lab_placement import LabPlacements
from orchestrator.planning.layouts.open_forecasts import OpenForecasts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.machines.participants_file import GEFORCE_SHARE, read_participants
from orchestrator.planning.run_plan import RunPlan
from orchestrator.run.public.door import Admitted, Applicant, Door
from orchestrator.run.public.seating import Seating
from orchestrator.simulation.network import Quality
from orchestrator.simulation.world import Condition
from sharding.plan.partition import partition, trained_parameters

DOOR_S = 10.0
"""The door looks at the run this often, and is asked this often."""
HOLDER_SLOWDOWN = 1600.0
"""Two cores, beside a card."""
SHARD_S = {
    effects.ExportGradient: host_time.PART_S,
    effects.ApplyUpdate: host_time.OUTER_STEP_S + host_time.HASH_S,
    effects.LoadState: host_time.LOAD_S,
    effects.LoadSnapshot: host_time.LOAD_S,
}


@contextmanager
def few_chunks(shortened: int = 1) -> Iterator[None]:
    """Cut an average into 160 chunks, of which a stage of ten has a sixteenth under way, as a real one does."""
    with rough_homes.scaled_chunks(), patch.multiple(rough_homes, AVERAGE_CHUNKS=160 // shortened, STATE_CHUNKS=130):
        yield


def shipped_plan(settings: Sequence[str] = ()) -> RunPlan:
    """Return the plan of the configured layout of `open_3b.yaml`, without a search for others."""
    machines = read_participants(str(MIXED_CROWD), float)
    config = load(SHIPPED, list(settings))
    forecasts = OpenForecasts(config, machines)
    layout = LabPlacements(config, forecasts).configured()
    assert layout is not None
    return RunPlan(forecasts.costs, machines, None, [forecasts.forecast(layout)], [], 1e9, config, config)


@dataclass(frozen=True)
class Crowd:
    """A run, its machines, and the plan of its configured layout."""

    config: RunConfig
    card: PlannedParticipant
    """One of the lab's."""
    homes: list[PlannedParticipant]
    plan: PlanNumbers
    sizes: Sizes
    """Its times are those of the lab's card."""
    parameters: tuple[float, ...]
    """Those of each stage, for which the host is charged."""

    @classmethod
    def shipped(cls, settings: Sequence[str] = (), shortened: int = 1) -> Crowd:
        """Return `open_3b.yaml`. With `shortened`, a round has so much less work, average and host's time."""
        planned = shipped_plan(settings)
        machines = planned.participants
        config = planned.config
        plan = plan_numbers(planned)
        card = next(machine for machine in machines if machine.lab)
        stages = partition(planned.costs.model, config.layout.stages, config.layout.layers_per_stage)
        costs = [planned.costs.without_memory(stage) for stage in stages]
        sizes = replace(
            Sizes.of(plan),
            homes=0,
            interval=plan.interval // shortened,
            microbatch_s=tuple(plan.microbatch_tokens * cost.flops / card.flops + cost.microbatch_s for cost in costs),
            inner_step_s=planned.costs.update_s(stages[1], card.flops),
            average_bytes=tuple(nbytes / shortened for nbytes in plan.average_bytes),
            state_bytes=tuple(nbytes / shortened for nbytes in plan.state_bytes),
        )
        parameters = tuple(trained_parameters(planned.costs.model, stage) / shortened for stage in stages)
        return cls(config, card, [machine for machine in machines if not machine.lab], plan, sizes, parameters)


class CrowdWorld(RoughHomes):
    """`come` lets homes ask at the door. Use `few_chunks`."""

    homes_measure = True

    def __init__(self, crowd: Crowd, seed: int = 1, growth: float = 0.0, **changes: Any) -> None:
        config = crowd.config
        self.crowd = crowd
        self.machines: dict[str, PlannedParticipant] = {}
        """Name of a contributor -> what it is."""
        self.waiting: dict[Applicant, PlannedParticipant] = {}
        self.seats: dict[str, tuple[str, Applicant]] = {}
        """Name of a contributor -> the name in its ticket, and how it has asked."""
        self.admitted_at: dict[str, float] = {}
        self._applicants = 0
        self._host_free_at: defaultdict[str, float] = defaultdict(float)
        self.door = Door(-1e3, "door", 0, "start")
        self._seating = Seating(config)
        settings: dict[str, Any] = {
            "founders": [config.layout.replicas] * config.layout.stages,
            "moves": config.layout.rebalance,
            "consensus": config.consensus,
            "heartbeat_s": 2.0,
            "validate_every": 8 * crowd.sizes.interval,
            "validation_microbatches": config.train.validation_microbatches,
            "checkpoint_interval": 8 * crowd.sizes.interval,
            "part_host_s": self._seating.setup.part_host_s * crowd.sizes.interval / crowd.plan.interval,
            "large_stages": self._seating.setup.large_stages,
            "stage_bytes": self._seating.setup.stage_bytes,
            "averaging": replace(config.averaging, interval=crowd.sizes.interval, bits=32, growth=growth),
        }
        super().__init__(crowd.sizes, seed, **settings | changes)
        self.storage.stage_s = 2 * host_time.WRITE_S * max(crowd.parameters)
        for one, other in product(self.nodes, repeat=2):
            self.network.set_pair(one, other, Quality(0.001, 0.0))
        self.kernel.after(0.0, self._open_door)

    def _gather(self, contributors: int) -> None:
        self.until(lambda: all(node.core.commit == 0 for node in self.up()))
        self._is_timed = True
        self.shards.inner_step_s = self.sizes.inner_step_s

    # The door

    def come(self, homes: Sequence[PlannedParticipant]) -> None:
        """Let these machines queue, each with a new key, unless they miss the run's minimums."""
        for home in homes:
            self._applicants += 1
            key = f"home{self._applicants}"
            applicant = Applicant(key, key, key, key, home.flops / GEFORCE_SHARE / 1e12, home.connection.up / MBIT)
            public = self.crowd.config.public
            if applicant.tflops >= public.min_tflops and applicant.up_mbps >= public.min_up_mbps:
                self.waiting[applicant] = home

    def _open_door(self) -> None:
        self.kernel.after(DOOR_S, self._open_door)
        for applicant in list(self.waiting):
            if isinstance(answer := self.door.ask(self.now, applicant), Admitted):
                name = f"c{len(self.contributors)}"
                self.machines[name] = self.waiting.pop(applicant)
                self.seats[name] = (answer.name, applicant)
                self.admitted_at[name] = self.now
                self.uplink(name).rate = self.machines[name].connection.up
                self.contribute()
        self._seating.review(self.door, self.now, self._status())
        for node in self.contributors:
            is_here = node.condition is Condition.UP and not node.core.context.process.leaving
            if is_here and self.door.dismissal_of(self.seats[node.name][1]):
                self.fault("leave", node)

    def _status(self) -> MeshStatus:
        """Return what a door reads of the leader's status."""
        leader = self.leader.core
        context = leader.context
        record = self.rounds[-1][1].record if self.rounds else None

        def seat(name: str) -> str:
            return self.seats[name][0] if name in self.seats else name

        participants = []
        for member in context.view.members:
            speed = record.throughput.get(member.name, 0.0) if record else 0.0
            described = ParticipantStatus(
                seat(member.name), member.stage, "", 0, 0, False, False, 0, 0, speed, "", True
            )
            participants.append(replace(described, is_holder=context.is_holder(member.peer_id)))
        here = [node for node in self.contributors if node.peer in context.peers.reachable | context.view.peers]
        phase = RunPhase.PAUSED if leader.paused else RunPhase.TRAINING
        return replace(
            MeshStatus("", phase, leader.step, 0, leader.commit, "", "", tuple(participants), (), (), {}),
            votes=tuple(VoteStatus(member.name, "", 0, "") for member in participants),
            contributors=tuple(ContributorStatus(seat(node.name), "", node.core.stage) for node in here),
            latest=record and replace(record, standing_by=tuple((seat(name), up) for name, up in record.standing_by)),
        )

    # Cards and hosts

    def _slow_if_holder(self, node: Member) -> None:
        """`perform` does that, for passes only."""

    def _card_factor(self, node: Member) -> float:
        if node.core.context.process.spare:
            return HOLDER_SLOWDOWN
        return self.crowd.card.flops / self.machines.get(node.name, self.crowd.card).flops

    def perform(self, node: Member, effect: Any) -> None:
        """Charge the card and the host."""
        engine = self.shards.engines[node.peer]
        kind = type(effect)
        if kind is effects.Send and type(effect.message) is GradientSlice:
            seconds = host_time.ENCODE_S
            if effect.message.phase is AllReducePhase.GATHER:  # one sum goes to all others
                seconds = (seconds + host_time.DECODE_S) / (len(node.core.context.view.replicas(node.core.stage)) - 1)
            self._on_host(node, seconds, partial(super().perform, node, effect))
            return
        if kind in SHARD_S:
            self._block(node, SHARD_S[kind])
        elif kind is effects.Recompute and engine.inner_steps and effect.common:
            self._block(node, host_time.SWAP_S)
        speed = engine.speed
        if kind in (effects.Compute, effects.Recompute, effects.InnerStep):
            engine.speed *= self._card_factor(node)
        super().perform(node, effect)
        engine.speed = speed

    def _block(self, node: Member, seconds_a_parameter: float) -> None:
        engine = self.shards.engines[node.peer]
        engine.free_at = max(self.now, engine.free_at) + seconds_a_parameter * self.crowd.parameters[node.core.stage]

    def give(self, node: Member, event: Any) -> None:
        """Slices wait for the host, and so do new shards."""
        kind = type(event)
        if kind is events.Received and type(event.message) is GradientSlice:
            clip_s = host_time.CLIP_S if event.message.phase is AllReducePhase.SCATTER else 0.0
            self._on_host(node, host_time.DECODE_S + clip_s, partial(super().give, node, event))
            return
        if kind is events.ShardsReady and self._is_timed:
            self._block(node, host_time.BUILD_S)
        super().give(node, event)

    def _on_host(self, node: Member, seconds_a_parameter: float, then: Callable[[], None]) -> None:
        """One core works on one chunk after the other."""
        seconds = seconds_a_parameter * self.crowd.parameters[node.core.stage] / rough_homes.AVERAGE_CHUNKS
        self._host_free_at[node.name] = max(self.now, self._host_free_at[node.name]) + seconds
        self.kernel.at(self._host_free_at[node.name], self._if_running, node, node.generation, then)

    def _if_running(self, node: Member, generation: int, then: Callable[[], None]) -> None:
        if node.generation == generation and node.condition is Condition.UP:
            then()
        elif node.generation == generation and node.condition is Condition.PAUSED:
            self.kernel.after(1.0, self._if_running, node, generation, then)
