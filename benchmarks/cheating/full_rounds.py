"""Checks with the settings that are shipped for homes, in rounds of their full length."""

from __future__ import annotations

import math
import statistics
from dataclasses import replace
from typing import Any

import numpy as np

from actors.interface.fault_schedule import CHEATS
from actors.interface.spec import ParticipantSpec
from benchmarks.cheating.checked_run import STAGES, CheckedRun, SourceCode, spec_of
from benchmarks.cheating.study import Advance, Figures
from orchestrator.config.run_config import RunConfig
from orchestrator.testing.home import Home

# After the first number of rounds, a cheat counts as never caught.
PATIENCE_ROUNDS = 4
HONEST_ROUNDS = 4

SPEEDS = {"s0r0": 0.2, "s1r0": 0.2, "s2r0": 40.0}


class EightSamples(SourceCode):
    """A text that the model soon knows by heart. At a loss near zero, honest replicas drift far apart in a round."""

    def batch(self, step: int) -> Any:
        """Return the token ids of all microbatches of a step."""
        drawn = super().batch(0)
        return drawn[np.random.default_rng(step).integers(8, size=len(drawn))]


class _UnequalRun(CheckedRun):
    def _start(self, home: Home, first: tuple[str, ...]) -> None:
        self.speeds = SPEEDS
        home.spec = replace(home.spec, tokens=lambda: EightSamples(self.spec))
        super()._start(home, first)


def _spec(shipped: RunConfig, share: float) -> ParticipantSpec:
    spec = spec_of(4000, share, replace(shipped.averaging, growth=0.0), shipped.codec)
    return replace(
        spec, consensus=replace(shipped.consensus, check_share=share), mesh=replace(spec.mesh, profile="wan")
    )


def cheated(shipped: RunConfig, share: float, runs: int, advance: Advance) -> Figures:
    """Count the rounds from the first wrong one to that of the conviction, both included.

    Each cheat begins early in the second round, so it has the longest time until the weights are equal again.
    """
    length = shipped.averaging.interval
    figures = Figures()
    every = list[float]()
    wrong = 0
    for place, lie in enumerate(CHEATS):
        for number in range(runs):
            name = f"s{(place + number) % STAGES}r0"
            run = CheckedRun(100 * place + number, _spec(shipped, share))
            run.cheat(name, lie, length + 2)
            convicted = run.play((1 + PATIENCE_ROUNDS) * length).convicted
            every.append(convicted[name] // length if name in convicted else math.inf)
            wrong += len(convicted.keys() - {name})
            advance()
        figures[f"rounds_until_caught_{lie}"] = statistics.median(every[-runs:])
    return {"rounds_until_caught": statistics.median(every)} | figures | {"false_convictions": wrong}


def honest(shipped: RunConfig, share: float, advance: Advance) -> Figures:
    """Return what is held against honest members of unequal speeds, and the loss that they have reached."""
    spec = _spec(shipped, share)
    run = _UnequalRun(0, replace(spec, optimizer=replace(spec.optimizer, lr=0.005, warmup_steps=10)))
    seen = run.play(HONEST_ROUNDS * shipped.averaging.interval)
    advance()
    return {
        "low_loss": run.invariants.steps[seen.commit - 1].loss or 0.0,
        "low_loss_checks": seen.checks,
        "low_loss_disputes": seen.events["work-disputed"],
        "low_loss_parts_refused": seen.events["part-refused"],
        "false_convictions": len(seen.convicted),
    }
