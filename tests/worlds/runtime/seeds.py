"""Seeded runs of whole participants with random faults.

    python -m tests.worlds.runtime.seeds [--seeds N] [--first K] [--jobs J] [--interval H] [--bits B]

Gossip and step protocol run together in the runtime of real processes. `invariants` lists what must hold.
After the last fault a run has to commit all its steps, unless a majority of the votes is lost.
"""

from __future__ import annotations

import random
import sys
from collections import Counter
from dataclasses import replace
from functools import cache, partial

from orchestrator.testing.faults import EFFECTS_BEFORE_DEATH, WorldFault
from orchestrator.testing.network import Quality
from sharding.config import AveragingConfig
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.numpy_model import CountingTokens, Reference, base_spec, reference
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.seeds import TOTAL, parser, run_seeds
from tests.worlds.steps.seeds import names_of, random_glitches
from tests.worlds.trace import Trace

LAYOUTS = ((1, 1), (3,), (2, 2), (2, 2), (1, 1, 1), (3, 3), (3, 3), (2, 2, 2))
FAULTS_S = 40.0
"""Faults begin within this time."""
SETTLE_S = 3000.0
KINDS = (
    "kill",
    *["kill-midway"] * 3,
    "kill-machine",
    "freeze",
    "partition",
    "one-way",
    "pair",
    "loss",
    "kill-shard",
    "slow",
)
STEPS = (10, 16)
MICROBATCHES = (4, 6)


@cache
def _reference(stages: int, steps: int, microbatches: int) -> Reference:
    spec = base_spec(stages, 1, steps=steps, num_microbatches=microbatches)
    return reference(spec, CountingTokens(spec))


def plan(seed: int) -> list[WorldFault]:
    """The faults of a seed."""
    rng = random.Random(f"faults {seed}")
    layout = layout_of(seed)
    faults = random_faults(rng, layout) + random_glitches(seed, names_of(layout), FAULTS_S)
    return sorted(faults, key=lambda fault: fault.at)


def layout_of(seed: int) -> tuple[int, ...]:
    """Replicas of each stage in the world of a seed."""
    return random.Random(f"layout {seed}").choice(LAYOUTS)


def build(seed: int, interval: int = 1, bits: int = 32) -> RuntimeWorld:
    """The world of a seed."""
    rng = random.Random(seed)
    layout = layout_of(seed)
    steps = rng.choice(STEPS)
    microbatches = rng.choice(MICROBATCHES)
    spec = base_spec(
        len(layout),
        min(layout),
        steps=steps,
        num_microbatches=microbatches,
        validate_every=rng.choice([0, 3]),
        local_snapshot_interval=rng.choice([1, 2, 3]),
    )
    spec = replace(spec, averaging=AveragingConfig(interval, bits, growth=seed % 2))
    quality = Quality(rng.choice([0.005, 0.02, 0.1]), rng.choice([0.0, 0.02, 0.1]), rng.choice([0.0, 0.0, 0.02]))
    known = _reference(len(layout), steps, microbatches)
    return RuntimeWorld(seed, layout, spec, quality, rng.choice([0.4, 0.8]), Trace(), known)


def random_faults(rng: random.Random, layout: tuple[int, ...]) -> list[WorldFault]:
    """Up to six faults, joins and leaves. At most one participant dies for good, if two others have its stage."""
    names = names_of(layout)
    faults = [_fault(rng, names) for _ in range(rng.randint(1, 6))]
    spared = [name for name in names if layout[int(name[1])] > 2]
    if spared and rng.random() < 0.4:
        kind = rng.choice(["kill", "kill-machine", "kill-midway"])
        faults.append(WorldFault(rng.uniform(3.0, 20.0), kind, (rng.choice(spared),), 0.0))
    elif rng.random() < 0.3 and max(layout) > 1:
        name = rng.choice([name for name in names if layout[int(name[1])] > 1])
        faults.append(WorldFault(rng.uniform(5.0, FAULTS_S), "leave", (name,), 0.0))
    replaced = [name for name in names if layout[int(name[1])] > 1]
    if replaced and rng.random() < 0.4 and not any(fault.for_good for fault in faults):  # two of these can lose a stage
        wrong = rng.choice([0.0, 0.0, 3600.0])  # an earlier clock would give a lower generation than before
        faults.append(
            WorldFault(rng.uniform(3.0, FAULTS_S), "lose-disk", (rng.choice(replaced),), rng.uniform(1.0, 10.0), wrong)
        )
    newcomers = [f"new{number}" for number in range(rng.choice([0, 0, 1, 2]))]
    faults += [WorldFault(rng.uniform(1.0, FAULTS_S), "join", (name,), 0.0) for name in newcomers]
    return sorted(faults, key=lambda fault: fault.at)


def _fault(rng: random.Random, names: list[str]) -> WorldFault:
    kind = rng.choice(KINDS)
    at = rng.uniform(0.5, FAULTS_S)
    length = rng.choice([0.5, 3.0, 8.0, 20.0]) * rng.uniform(0.5, 1.5)
    who: tuple[str, ...] = (rng.choice(names),)
    value = 0.0
    if kind in ("partition", "one-way"):
        who = tuple(rng.sample(names, rng.randint(1, max(1, len(names) - 1))))
    elif kind == "pair":
        who = tuple(rng.sample(names, 2))
    elif kind == "loss":
        who = ()
        value = rng.choice([0.05, 0.2])
    elif kind == "slow":
        value = rng.choice([5.0, 20.0])
    elif kind == "kill-midway":
        value = float(rng.choice(EFFECTS_BEFORE_DEATH))
    elif kind in ("kill", "kill-machine"):
        value = rng.choice([0.0, 0.0, -7200.0, 90.0])
    return WorldFault(at, kind, who, length, value)


def one(seed: int, interval: int = 1, bits: int = 32) -> Counter[str]:
    """Run the world of a seed. Returns what was reached. Raises Violation."""
    return play(build(seed, interval, bits), plan(seed))


def play(world: RuntimeWorld, faults: list[WorldFault]) -> Counter[str]:
    """Let faults happen, and the run finish. Returns and raises as `one`."""
    with world:
        for fault in faults:
            world.kernel.at(fault.at, _happen, world, fault)
        world.run(FAULTS_S)
        outcome = world.settle(SETTLE_S)
        reached = Counter({kind: 1 for kind in (*world.reached, *(f"note {kind}" for kind in world.invariants.notes))})
        reached.update({f"{TOTAL}{kind}": times for kind, times in world.invariants.notes.items()})
        return reached + Counter({f"ended: {outcome or 'all committed'}": 1})


def _happen(world: RuntimeWorld, fault: WorldFault) -> None:
    """Begin a fault. Deaths for good wait until the run has begun, because it cannot begin without all members."""
    too_early = fault.for_good and 1 not in world.invariants.decisions
    if (too_early or _is_last_copy(world, fault)) and not world.closed:
        world.kernel.after(1.0, _happen, world, fault)
    else:
        begin(world, fault)


def _is_last_copy(world: RuntimeWorld, fault: WorldFault) -> bool:
    """Whether a fault would destroy the only disk with the state of a stage: no run can continue after that."""
    lost = world.named(fault.who[0]).participant if fault.kind == "lose-disk" else None
    running = [home.participant.context for home in world.up() if home.participant is not None]
    newest = max(world.invariants.decisions, default=0)
    current = [one for one in running if one.ready and one.decision.slot >= newest]  # after a pause, one is behind
    return lost is not None and not any(one.me.stage == lost.stage and one.me != lost.context.me for one in current)


def main() -> int:
    """Run worlds and print how many seeds reached what."""
    options = parser(__doc__, 500)
    options.add_argument("--interval", type=int, default=1, help="as averaging.interval")
    options.add_argument("--bits", type=int, default=32, choices=(32, 16, 8, 4, 2), help="as averaging.bits")
    given = options.parse_args()
    return run_seeds(partial(one, interval=given.interval, bits=given.bits), given)


if __name__ == "__main__":
    sys.exit(main())
