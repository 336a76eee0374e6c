"""Large rounds whose averages take longer than the time between two losses.

`churn` has the step protocol and the exact model, whose parameters show that each chunk has each microbatch once.
`joint_churn` has whole participants with gossip and the NumPy model.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

from actors.interface import spec as participant_spec
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import StartAveraging
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from actors.steps.shared.setup import ConsensusConfig, StepSetup
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Condition, Home
from orchestrator.testing.network import Quality
from sharding.config import AveragingConfig
from tests.worlds.nodes import Node
from tests.worlds.runtime import seeds as joint
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.steps import seeds as steps
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

LAYOUTS = ((10,), (5, 5), (7, 7), (4, 4, 4), (3, 9, 4))
LARGE: dict[str, Any] = {"max_links": 7, "committee_size": 3}
SECONDS = 150.0
"""Faults begin within this time."""
CHUNK_S = 3.0
"""Each chunk of an average leaves this much later than the one before. Seven values are too few for reports of
progress, so all chunks together have to take less than the leader's timeout."""
SLICE_BYTES = 7_000_000
UPLINK_BYTES_PER_S = 1e6
"""With this, a slice of the joint world takes an uplink for 7 s."""


class SlowAverages(StepWorld):
    """A world in which the chunks of an average arrive one after the other."""

    def __init__(self, *given: Any, **changes: Any) -> None:
        self.orders: list[StartAveraging] = []
        """The whole ones, as their leaders have given them."""
        self.passed = 0
        """Jobs that a replica has computed without counting."""
        super().__init__(*given, **changes)

    def give(self, node: Node[StepProtocol], event: Any) -> None:
        """Note a leader's order to average."""
        super().give(node, event)
        order = node.core._leader._slot.broadcast.order
        if isinstance(order, StartAveraging) and order not in self.orders[-2:]:
            self.orders.append(order)

    def perform(self, node: Node[StepProtocol], effect: Any) -> None:
        """Hold back a slice."""
        match effect:
            case effects.Send(_, GradientSlice(phase=AllReducePhase.SCATTER, chunk=chunk)):
                self.kernel.after(CHUNK_S * chunk, self._send_late, node, node.generation, effect)
                return
            case effects.Compute(job):
                self.passed += not job.counts
        super().perform(node, effect)

    def _send_late(self, node: Node[StepProtocol], generation: int, effect: effects.Send) -> None:
        if node.generation == generation and node.condition is Condition.UP:
            super().perform(node, effect)

    @property
    def resumed(self) -> int:
        """Attempts that have kept chunks of an earlier one."""
        return len({one for order in self.orders for one in (order.attempts or {}).values() if one.chunks})


def churn(seed: int, **changes: Any) -> Counter[str]:
    """Run the world of a seed, in which members fail, come and go. Returns what was reached. Raises Violation."""
    rng = random.Random(f"churn {seed}")
    layout = rng.choice(LAYOUTS)
    averaging = AveragingConfig(4, rng.choice([32, 4]), growth=0.0)
    checks = ConsensusConfig(check_share=rng.choice([0.0, 0.2]))
    setup = {"num_microbatches": 12, "min_timeout_s": 7.0, "consensus": checks, "few": 0, **LARGE, **changes}
    world = SlowAverages(seed, layout, Quality(0.02, 0.02), Trace(), **setup | {"averaging": averaging, "steps": 16})
    names = steps.names_of(layout)
    kinds = rng.choices([*steps.KINDS, *["kill"] * 8], k=rng.randint(4, 10))
    faults = [steps.random_fault(rng, kind, names, SECONDS) for kind in kinds]
    faults += [WorldFault(rng.uniform(5.0, SECONDS), "join", (f"new{number}",), 0.0) for number in range(2)]
    faults.append(WorldFault(rng.uniform(5.0, SECONDS), "leave", (rng.choice(names),), 0.0))
    reached = steps.play(world, faults, SECONDS)
    return reached + Counter({"an average resumes": min(1, world.resumed), "repeats are shared": min(1, world.passed)})


def joint_churn(seed: int, **changes: Any) -> Counter[str]:
    """Run whole participants, of which some are killed. It takes no `changes`. Returns and raises as `churn`."""
    rng = random.Random(f"joint churn {seed}")
    spec = base_spec(2, 5, steps=12, num_microbatches=10, validate_every=0)
    spec = replace(spec, averaging=AveragingConfig(4, growth=0.0))
    faults = [
        WorldFault(rng.uniform(10.0, 2 * SECONDS), rng.choice(["kill", "kill-machine"]), (name,), rng.uniform(20, 60))
        for name in rng.sample(steps.names_of((5, 5)), 5)
    ]
    with patch.object(participant_spec, "StepSetup", partial(StepSetup, **LARGE)):
        world = RuntimeWorld(seed, (5, 5), spec, Quality(0.02, 0.02, up_bytes_per_s=UPLINK_BYTES_PER_S), trace=Trace())
        _slow_down_slices(world)
        reached = joint.play(world, faults)
    return reached + Counter({"an average resumes": min(1, world.invariants.mixed_averages)})


def _slow_down_slices(world: RuntimeWorld) -> None:
    """Let each slice take as long as a large one. The network knows only that a message has tensors."""
    waiting: Counter[tuple[str, str]] = Counter()
    arrival = world.network.ordered_arrival

    def watch(home: Home, effect: effects.Effect) -> None:
        if isinstance(effect, effects.Send) and isinstance(effect.message, GradientSlice):
            waiting[home.peer, effect.to] += 1

    def slower(now: float, sender: str, receiver: str, nbytes: int = 0, *, urgent: bool = False) -> float | None:
        if not urgent and waiting[sender, receiver]:
            waiting[sender, receiver] -= 1
            nbytes = SLICE_BYTES
        return arrival(now, sender, receiver, nbytes, urgent=urgent)

    world.watch = watch
    world.network.ordered_arrival = slower  # type: ignore[method-assign]
