"""The faults of random schedules: those that users can schedule, and some that only tests have."""

from __future__ import annotations

from functools import partial

from orchestrator.testing import injection
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.injection import restart_after
from orchestrator.testing.network import Quality
from tests.worlds.runtime.world import RuntimeWorld


def begin(world: RuntimeWorld, fault: WorldFault) -> None:
    """Let a fault happen now."""
    known = {home.name: home for home in world.homes.values()}
    who = [known[name] for name in fault.who if name in known]
    match fault.kind:
        case "join":
            world.arrive(fault.who[0])
        case "kill-midway":
            restart = WorldFault(fault.at, fault.kind, fault.who, fault.seconds)
            who[0].dies_after = int(fault.value) or 1
            who[0].dies_then = partial(restart_after, world, who[0], restart)
        case "loss":
            _lose_messages(world, fault)
        case "leave":
            if who[0].up and who[0].runtime is not None:
                who[0].inside(who[0].runtime.leave, "enough")
        case _:
            injection.begin(world, fault)
            return
    world.reached[fault.kind] += 1


def _lose_messages(world: RuntimeWorld, fault: WorldFault) -> None:
    usual = world.network.quality
    world.network.quality = Quality(usual.delay_s, usual.jitter_s, fault.value, 0.1, 0.2)

    def stop() -> None:
        world.network.quality = Quality(usual.delay_s, usual.jitter_s)

    world.kernel.after(fault.seconds, stop)
