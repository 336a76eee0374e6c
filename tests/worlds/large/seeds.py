"""Seeded runs of 8 to 20 members that count as large: orders are cut and passed along a tree, and routes keep to lanes.

    python -m tests.worlds.large.seeds [--seeds N] [--first K] [--story NAME] [--interval H]

The stories are those of the other worlds, those of `churn.py`, and one of forwarders that withhold, delay, change or
repeat envelopes.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from actors.steps.large_mesh.messages import Relayed, Spread
from actors.steps.large_mesh.step_hooks import LargeMesh
from actors.steps.shared import effects, events
from orchestrator.testing.network import Quality
from tests.worlds.aimed import seeds as aimed
from tests.worlds.elastic import seeds as elastic
from tests.worlds.large.churn import churn, joint_churn
from tests.worlds.lies import seeds as lies
from tests.worlds.lies.liar import Mutation
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.steps import seeds as steps
from tests.worlds.steps.world import StepWorld
from tests.worlds.trace import Trace

LAYOUTS = ((8,), (4, 4), (3, 3, 3), (7, 3), (6, 6), (4, 4, 4), (2, 9, 3), (5, 5, 5, 5))
LARGE: dict[str, Any] = {"max_links": 7, "committee_size": 3, "few": 0}
"""Forwarders have two children. A mesh of eight becomes small when it loses one."""
WITH_LIARS: dict[str, Any] = {**LARGE, "committee_size": 4}
MISDEEDS = ("withholds all", "withholds orders", "withholds reports", "delays", "changes", "repeats")
MAX_STEP_S = 60.0
"""Less than the timeouts of lost work, so it is the other paths that bring a step to its end."""


class BadForwarders:
    """Members that keep all rules, except for what they do with the envelopes of others."""

    def __init__(self, rng: random.Random, misdeed: str) -> None:
        self._rng = rng
        self._misdeed = misdeed
        self.world: StepWorld | None = None
        self.names: set[str] = set()
        self.times = 0

    def meddle(self, name: str, effect: Any) -> list[Any]:
        """Return what is carried out instead of an effect."""
        world = self.world
        envelope = getattr(effect, "message", None)
        if world is None or name not in self.names or not isinstance(envelope, Relayed | Spread):
            return [effect]
        me = world.named(name).peer
        spared = {"withholds orders": Relayed, "withholds reports": Spread}
        if envelope.author == me or type(envelope) is spared.get(self._misdeed):
            return [effect]
        self.times += 1
        if self._misdeed == "changes":
            return [effects.Send(effect.to, Mutation(self._rng, tuple(world.nodes)).changed(envelope))]
        if self._misdeed in ("delays", "repeats"):
            target = world.nodes[effect.to]
            late = events.Received(me, envelope)
            world.kernel.after(self._rng.uniform(5.0, 40.0), world.deliver, target, target.generation, late)
        return [effect] * (self._misdeed == "repeats")


def forwarders(seed: int, **changes: Any) -> Counter[str]:
    """A quarter of the members without a vote misuse their place in the tree, the highest forwarder among them."""
    rng = random.Random(f"tree {seed}")
    misdeed = MISDEEDS[seed // len(STORIES) % len(MISDEEDS)]
    bad = BadForwarders(rng, misdeed)
    setup = {"steps": 6, "num_microbatches": 12, "min_timeout_s": 100.0, "rebalance": False, **LARGE, **changes}
    world = bad.world = StepWorld(
        seed, rng.choice(LAYOUTS[3:]), Quality(0.02, 0.02), Trace(), meddle=bad.meddle, **setup
    )
    while not world.decided:
        world.run(0.5)
    mesh = world.up()[0].core.context.mesh
    assert isinstance(mesh, LargeMesh)
    tree = mesh.forwarder.tree
    others = [member.peer_id for member in tree.view.members if member.peer_id not in tree.voters]
    highest = next(above[0] for peer in others if (above := tree.above(peer, lambda peer: True)))
    bad.names = {world.nodes[peer].name for peer in (highest, *rng.sample(others, len(others) // 4 - 1))}
    while not world.finished:
        if world.now > max(world.committed_at.values()) + MAX_STEP_S * world.setup.averaging.interval:
            raise world.violation(f"a step takes too long while {', '.join(sorted(bad.names))} {misdeed}")
        world.run(1.0)
    world.settle(steps.SETTLE_S)
    return Counter({f"a forwarder {misdeed}": min(1, bad.times)})


STORIES: dict[str, Callable[..., Counter[str]]] = {
    "steps": partial(steps.one, layouts=LAYOUTS, **LARGE),
    "aimed": partial(aimed.one, layouts=LAYOUTS, **LARGE),
    "elastic": partial(elastic.one, layouts=LAYOUTS[1:6], **LARGE),
    "lies": partial(lies.one, layouts=LAYOUTS[:6], **WITH_LIARS),
    "forwarders": forwarders,
}
ALL_STORIES = STORIES | {"churn": churn, "joint-churn": joint_churn}
"""With those that take longer, and run only by name."""


def one(seed: int, story: str = "", **changes: Any) -> Counter[str]:
    """Run the world of a seed; without a story, each in turn. Returns what was reached. Raises Violation."""
    return ALL_STORIES[story or list(STORIES)[seed % len(STORIES)]](seed, **changes)


if __name__ == "__main__":
    options = parser(__doc__, 500)
    options.add_argument("--story", choices=list(ALL_STORIES), default="")
    options.add_argument("--interval", type=int, default=1, help="as averaging.interval")
    given = options.parse_args()
    sys.exit(run_seeds(partial(steps.with_rounds, partial(one, story=given.story), given.interval), given))
