"""How long steps take in a simulated run of whole participants."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.shared import effects
from orchestrator.testing.home import Home
from tests.worlds.runtime.world import RuntimeWorld

STEPS = 8
WARM_UP = 2


@dataclass(frozen=True)
class VirtualSteps:
    """The steps after the warm-up."""

    seconds: float
    """Mean duration, in virtual time."""
    records: list[CommitRecord]


def virtual_steps(world: RuntimeWorld, most_s: float = 3600.0) -> VirtualSteps:
    """Let a world with `STEPS` steps run."""
    found = dict[int, tuple[float, CommitRecord]]()

    def watch(home: Home, effect: effects.Effect) -> None:
        if isinstance(effect, effects.Committed):
            found.setdefault(effect.record.step, (world.now, effect.record))

    world.watch = watch
    world.until(lambda: len(found) >= STEPS, most_s, "the steps")
    times, records = zip(*(found[step] for step in range(WARM_UP, STEPS)), strict=True)
    return VirtualSteps((times[-1] - times[0]) / (len(times) - 1), list(records[1:]))
