"""Combinations of victim, phase of a step, and fault. Each run has to equal the reference."""

from __future__ import annotations

from functools import cache

import pytest

from actors.interface.fault_schedule import StepPhase, parse
from benchmarks.fault_grid import Cell, cells
from benchmarks.testbed.cluster import PHASES
from orchestrator.testing.injection import RuntimeSchedule
from tests.effort import by_effort
from tests.integration.helpers import assert_trained, spec, voters
from tests.worlds.runtime.numpy_model import CountingTokens, Reference, reference
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow

AT, STEPS = 1, 6
COMPUTE_S = 3.0
"""Of a microbatch. The steps after a fault last longer than its 20 s and the recovery."""
RUN = spec(2, 3, steps=STEPS, num_microbatches=6, validate_every=0)
CELLS = [cell for cell in cells() if cell.phase is not None]
PHASES_OF_A_FAULT = by_effort(quick=1, usual=1, long=5)
"""tests/actors/steps/worlds/test_schedules.py has all of them in every run, without gossip and disks."""


@cache
def trained() -> Reference:
    """The reference of all cells."""
    return reference(RUN, CountingTokens(RUN))


def chosen(phase: StepPhase) -> list[Cell]:
    """Return the cells of a phase that run: each victim has each fault in `PHASES_OF_A_FAULT` phases in a row."""
    of_phase, place = [cell for cell in CELLS if cell.phase is phase], PHASES.index(phase)
    return [cell for number, cell in enumerate(of_phase) if (place - number) % len(PHASES) < PHASES_OF_A_FAULT]


@pytest.mark.parametrize("phase", PHASES)
def test_every_fault_in_every_phase_of_a_step(phase: StepPhase) -> None:
    for number, cell in enumerate(chosen(phase)):
        with RuntimeWorld(number, [3, 3], RUN, compute_s=COMPUTE_S, trace=Trace(), training=trained()) as world:
            schedule = RuntimeSchedule(world, [parse(cell.fault_at(AT))])
            world.settle(900)
            assert schedule.missing() == [], cell.name
            assert_trained(world)
            assert voters(world) == {home.name for home in world.homes.values()}, f"{cell.name}: all are back"


def test_the_grid_has_all_combinations() -> None:
    """Five victims and three faults in five phases, without links of shard processes, which have none."""
    assert len(CELLS) == 5 * (5 * 3 - 1)
    assert Cell("shard process", StepPhase.FORWARD, "links cut 20 s") not in CELLS
    run = [cell for phase in PHASES for cell in chosen(phase)]
    assert len(run) == 14 * PHASES_OF_A_FAULT and len({(cell.victim, cell.fault) for cell in run}) == 14
