"""Whom the losses of routes put out: members that send garbage after each first step, among dissimilar honest ones."""

from __future__ import annotations

import math
import sys
from dataclasses import replace

from actors.interface.fault_schedule import LATER_CHEATS, Lie
from actors.interface.spec import ParticipantSpec
from benchmarks.open.engine_world import INTERVAL, OpenEngineWorld, open_spec
from orchestrator.testing.home import Home
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec

SEEDS = (1, 2)
MICROBATCHES = 12
HONEST_ROUNDS = 4
MOST_ROUNDS = 4
SPEEDS = {"c4": 0.3, "c5": 0.15}
BF16 = ("c0", "c1", "c5", "c6")
LATE_STEPS = (4, 12, 21)
"""A further contributor comes in each of these steps, while the loss still falls fast within a round."""


def _engine(spec: ParticipantSpec, settings: EngineSpec) -> StageEngine:
    if spec.name in BF16:
        settings = replace(settings, local=replace(settings.local, dtype="bf16", zero_stage=2))
    return StageEngine(settings)


def rounds_until_out(world: OpenEngineWorld, cheater: Home, lie: Lie) -> float:
    """Let a member cheat from the round that is just beginning, and return how many rounds it has spoiled."""
    committed = len(world.rounds)
    world.cheat(cheater, lie)
    for rounds in range(1, MOST_ROUNDS + 1):
        world.commit(committed + rounds)
        if cheater.name in world.out_for_losses:
            return rounds
    world.crash(cheater)
    return math.inf


def play(seed: int) -> tuple[dict[Lie, float], set[str]]:
    """After some honest rounds, let one member cheat after the other. Return their rounds, and who else was put out."""
    steps = INTERVAL * (HONEST_ROUNDS + len(LATER_CHEATS) * MOST_ROUNDS)
    with OpenEngineWorld(seed, open_spec(3, steps, MICROBATCHES, seed=seed), 0, _engine) as world:
        world.speeds |= SPEEDS
        for _ in range(6):
            world.contribute()
        for step in LATE_STEPS:
            world.reach(step)
            world.contribute()
        world.commit(HONEST_ROUNDS)
        rounds = {}
        cheaters: set[str] = set()
        for number, lie in enumerate(LATER_CHEATS, seed):
            taken = {*SPEEDS, *cheaters, *world.out_for_losses}
            cheater = next(home for home in world.contributors(number % 2) if home.name not in taken)
            cheaters.add(cheater.name)
            rounds[lie] = rounds_until_out(world, cheater, lie)
            sys.stderr.write(f"seed {seed}: {cheater.name} of stage {number % 2}, {lie}: {rounds[lie]} rounds\n")
        convicted = {event.fields()["name"] for event in world.events if event.kind == "convicted"}
        return rounds, convicted.union(world.out_for_losses) - cheaters


def figures() -> dict[str, float]:
    """Return the most rounds that each kind of garbage has lasted, and the honest members that were put out."""
    played = [play(seed) for seed in SEEDS]
    found = {f"garbage_rounds_{sent}": max(rounds[lie] for rounds, _ in played) for lie, sent in LATER_CHEATS.items()}
    return found | {"honest_members_out": sum(len(wronged) for _, wronged in played)}
