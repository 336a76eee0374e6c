"""Faults that wait for a phase of the leader, so that a hundred worlds have every kind of fault in every phase.

    python -m tests.worlds.aimed.seeds [--seeds N] [--first K] [--jobs J]

A vote lasts one round trip, so a fault at a random time meets it in few worlds. Here, the first fault of a world
hits the leader or another member in a chosen phase. The random faults of the step worlds follow.
"""

from __future__ import annotations

import itertools
import random
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from actors.steps.protocol import StepProtocol
from orchestrator.testing.faults import WorldFault
from tests.worlds.nodes import Node
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.steps import seeds
from tests.worlds.steps.world import StepWorld

PHASES = ("gather", "work", "average", "vote", "apply")
TARGETS = tuple(itertools.product(seeds.KINDS, ("leader", "member"), PHASES))
"""Kind of fault, victim and phase. Seed n has the target n modulo their number."""
LAYOUTS = tuple(layout for layout in seeds.LAYOUTS if sum(layout) >= 3)
"""These have a member beside the leader, and outlast one fault."""
MAX_WAIT_S = 60.0
"""For the phase. Random faults begin after the aimed one, because they may end the run."""


class AimedFault:
    """Lets one fault happen at the first moment after `not_before` at which the leader is in a phase."""

    def __init__(self, world: StepWorld, target: tuple[str, str, str], rng: random.Random, not_before: float) -> None:
        self._world = world
        self._rng = rng
        self._not_before = not_before
        self._kind, self._victim, self._phase = target
        self.happened = self._stopped_a_leader = False
        world.after_event = self._consider

    def _consider(self, node: Node[StepProtocol]) -> None:
        if not self.happened and self._world.now >= self._not_before:
            self._world.kernel.after(0.0, self._strike)  # the event may be a part of a larger one

    def _strike(self) -> None:
        phase, leaders = self._world.faults.leader_phase()
        others = [node.name for node in self._world.up() if node.name not in leaders]
        victims = leaders if self._victim == "leader" else others
        if self._phase == "gather" and phase == "work" and not self._stopped_a_leader:
            self._stopped_a_leader = True  # only a leader that replaces another one gathers promises
            self._world.begin(WorldFault(self._world.now, "freeze", (leaders[0],), 15.0))
        if self.happened or phase != self._phase or not victims:
            return
        victim = self._rng.choice(victims)
        names = [node.name for node in self._world.nodes.values()]
        fault = seeds.random_fault(self._rng, self._kind, names, 1.0)
        beside = [name for name in fault.who if name != victim and name not in leaders]
        if self._kind == "pair":
            beside = self._rng.sample([name for name in names if name != victim], 1)
        who = (victim, *beside[: len(fault.who) - 1]) if fault.who else ()
        self.happened = True
        self._world.begin(replace(fault, at=self._world.now, who=who))


def one(seed: int, layouts: Sequence[Sequence[int]] = LAYOUTS, **setup: Any) -> Counter[str]:
    """Run the world of a seed. Returns what was reached. Raises Violation."""
    rng = random.Random(f"aim {seed}")
    target = TARGETS[seed % len(TARGETS)]
    world, faults = seeds.build(seed, layouts=layouts, **setup)
    aimed = AimedFault(world, target, rng, rng.uniform(0.0, 3.0))
    while not aimed.happened and world.now < MAX_WAIT_S:
        world.run(0.1)
    reached = seeds.play(world, [replace(fault, at=world.now + fault.at) for fault in faults], seeds.FAULTS_S)
    if aimed.happened:
        reached["aimed {} / {} in {}".format(*target)] = 1
    return reached


if __name__ == "__main__":
    sys.exit(run_seeds(one, parser(__doc__, len(TARGETS)).parse_args()))
