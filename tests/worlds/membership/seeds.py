"""Seeded worlds of small meshes with random faults.

    python -m tests.worlds.membership.seeds [--seeds N] [--first K] [--jobs J] [--trace]

Three of four worlds are rough: any fault happens, and afterwards all views must become equal within a time limit. The
others are mild: no member is silent for as long as a suspicion lasts, so none may be declared dead.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from actors.membership.state.profile import MEMBERSHIP_PROFILES, MembershipProfile
from orchestrator.testing.faults import EFFECTS_BEFORE_DEATH, WorldFault
from orchestrator.testing.network import Quality
from tests.worlds import seeds as seeds_of
from tests.worlds.membership.invariants import settle_bound
from tests.worlds.membership.world import MembershipWorld
from tests.worlds.trace import Trace

KINDS = ("kill", "kill-machine", "kill-midway", "freeze", "partition", "one-way", "loss", "slow", "leave")
FAULTS_S = 25.0
MAX_MESSAGES_PER_S = 200
"""No member of a mesh of up to ten sends more in any second."""


def random_schedule(
    rng: random.Random, names: Sequence[str], seconds: float, most: int = 5, kinds: Sequence[str] = KINDS
) -> list[WorldFault]:
    """Up to `most` faults within `seconds`; at least two nodes stay."""
    faults: list[WorldFault] = []
    for_good = 0
    for _ in range(rng.randint(1, most)):
        kind = rng.choice(list(kinds))
        at = rng.uniform(0, seconds)
        length = rng.choice([0.5, 2.0, 5.0, 15.0]) * rng.uniform(0.5, 1.5)
        who: tuple[str, ...] = (rng.choice(list(names)),)
        value = 0.0
        if kind in ("kill", "kill-machine"):
            value = float(rng.random() < 0.5)
            if rng.random() < 0.4 and for_good < len(names) - 2:
                length = 0.0
        if kind == "kill-midway":
            value = float(rng.choice(EFFECTS_BEFORE_DEATH))
        if kind in ("partition", "one-way"):
            who = tuple(rng.sample(list(names), rng.randint(1, max(1, len(names) - 1))))
        if kind == "loss":
            who = ()
            value = rng.choice([0.05, 0.2, 0.5])
        if kind == "slow":
            value = rng.uniform(0.05, 0.6)
        if kind == "leave":
            length = 0.0
            if for_good >= len(names) - 2:
                continue
        for_good += length == 0.0
        faults.append(WorldFault(at, kind, who, length, value))
    return sorted(faults, key=lambda fault: fault.at)


def rough(seed: int, profile: MembershipProfile | None = None) -> Counter[str]:
    """Any fault happens; then all views become equal. Returns what was reached. Raises Violation."""
    rng = random.Random(seed)
    chosen = profile or MEMBERSHIP_PROFILES[rng.choice(["lan", "lan", "local", "wan"])]
    nodes = rng.randint(2, 10)
    quality = Quality(rng.choice([0.001, 0.02, 0.15]), rng.choice([0.0, 0.02, 0.1]))
    formed = rng.random() < 0.7
    world = MembershipWorld(seed, nodes, chosen, quality, Trace(), formed=formed)
    faults = random_schedule(rng, [f"n{number}" for number in range(nodes)], FAULTS_S)
    if not formed:  # without the first member the others have no address to join through
        faults = [fault for fault in faults if not (fault.for_good and "n0" in fault.who)]
    world.faults.schedule(faults)
    if rng.random() < 0.3:
        world.kernel.after(rng.uniform(0, FAULTS_S), _join, world, rng)
    world.run(max([FAULTS_S, *(fault.at + fault.seconds for fault in faults)]) + 0.1)
    world.network.heal_all()
    world.settle(settle_bound(chosen, len(world.nodes)))
    _check_rate(world)
    reached = Counter({kind: 1 for kind in world.reached})
    reached[f"profile {chosen.name}"] += 1
    return reached


def _join(world: MembershipWorld, rng: random.Random) -> None:
    present = [node for node in world.invariants.present() if node.name not in world.faults.doomed]
    if present:
        world.reached["join"] += 1
        world.join(rng.choice(present))


def mild(seed: int, profile: MembershipProfile | None = None) -> Counter[str]:
    """Loss, duplicates, reordering, and pauses shorter than a suspicion: no member dies. Raises Violation."""
    rng = random.Random(seed)
    chosen = profile or MEMBERSHIP_PROFILES[rng.choice(["lan", "wan"])]
    nodes = rng.randint(3, 12)
    quality = Quality(0.02, 0.02, loss=0.02, duplicate=0.02, reorder=0.05)
    world = MembershipWorld(seed, nodes, chosen, quality, Trace())
    longest = chosen.suspicion_s - 0.5  # every ping and answer before it may be lost
    at = 1.0
    for _ in range(4):
        at += rng.uniform(0.5, 3.0)
        seconds = longest * rng.uniform(0.8, 1.0)
        world.faults.schedule([WorldFault(at, "freeze", (f"n{rng.randrange(nodes)}",), seconds)])
        at += seconds
    world.run(at + 3 * longest)
    if world.reached["dead"]:
        raise world.violation(f"{world.reached['dead']} deaths, although no member was silent for {longest:.1f} s")
    world.settle(settle_bound(chosen, nodes))
    _check_rate(world)
    return Counter({kind: 1 for kind in world.reached}) + Counter({"mild": 1})


def _check_rate(world: MembershipWorld) -> None:
    if world.busiest > MAX_MESSAGES_PER_S:
        raise world.violation(f"a member sent {world.busiest} messages in one second")


def one(seed: int) -> Counter[str]:
    """Run the world of a seed. Returns what was reached. Raises Violation."""
    return mild(seed) if seed % 4 == 3 else rough(seed)


def many(
    seeds: Iterable[int], jobs: int, tell: Callable[[str], None] = lambda text: None
) -> tuple[Counter[str], list[str]]:
    """Run worlds. Returns how many seeds reached each thing, and the failures."""
    return seeds_of.many(one, seeds, jobs, tell)


def main() -> int:
    """Run worlds and print how many seeds reached what."""
    return seeds_of.run_seeds(one, seeds_of.parser(__doc__, 2000).parse_args())


if __name__ == "__main__":
    sys.exit(main())
