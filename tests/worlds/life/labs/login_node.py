"""The short commands that a lab types on its login node, whether or not its job runs."""

from __future__ import annotations

from collections.abc import Callable

from tests.worlds.life.machine import Machine
from tests.worlds.life.world import LifeWorld


def on_login_node[Result](world: LifeWorld, machine: Machine, command: Callable[[], Result]) -> Result:
    """Return what a command returns, or raise its error. It must not wait, so no time passes."""
    world.kernel.run(world.now)  # a signal that is due now is for the lab's job, and would end this command too
    results: list[Result] = []
    job, machine.job = machine.job, None
    program = world.start(machine, lambda: results.append(command()))
    world.kernel.run(world.now)
    machine.job = job
    if not program.has_ended:
        raise world.violation(f"a command on the login node of {machine.name} waits")
    machine.programs.remove(program)
    if program.error is not None:
        raise program.error
    return results[0]
