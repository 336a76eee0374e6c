"""Injects faults into the participants of a simulated world (`world.py`).

`begin` carries out one fault at once. `RuntimeSchedule` watches the participants' effects and the clock, and triggers
each fault of a user's schedule at its step and phase, or at its second.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from actors.faults.hook import new_liar
from actors.faults.trigger import Trigger, phases_of, step_of
from actors.interface.fault_schedule import LEADER, Fault, Lie, StepPhase
from actors.run_events.faults import FaultInjected
from actors.steps.shared import effects
from orchestrator.testing.faults import Place, ScheduledFaults, WorldFault
from orchestrator.testing.home import Home
from orchestrator.testing.world import VirtualWorld

RETRY_S = 0.25
"""A timed fault whose target is down is retried at this interval."""


def begin(world: VirtualWorld, fault: WorldFault) -> None:
    """Let a fault happen now.

    After `kill`, `kill-machine` and `lose-disk` the machine's clock is wrong by `value` seconds.
    """
    world.reached[fault.kind] += 1
    known = {home.name: home for home in world.homes.values()}
    who = [known[name] for name in fault.who if name in known]
    match fault.kind:
        case "kill" | "kill-machine" | "lose-disk":
            world.crash(who[0], machine=fault.kind == "kill-machine")
            restart_after(world, who[0], fault)
        case "freeze":
            world.pause(who[0], fault.seconds)
        case "partition" | "one-way" | "pair":
            _partition(world, who, fault)
        case "kill-shard":
            if who[0].up and who[0].shards is not None:
                who[0].inside(who[0].shards.die)
        case "freeze-shard":
            if who[0].up and who[0].shards is not None:
                who[0].inside(who[0].shards.pause, fault.seconds)
        case "slow":
            if who[0].up and who[0].shards is not None:
                who[0].inside(who[0].shards.slow_down, fault.value, fault.seconds)
        case "lie" if fault.lie is Lie.NAN:
            if who[0].up and who[0].runtime is not None:
                who[0].inside(who[0].runtime.shards.execute, effects.Cheat(Lie.NAN))
        case "lie" if fault.lie is not None:
            who[0].liar = who[0].liar or new_liar()
            who[0].liar.begin(fault.lie)
        case _:
            raise ValueError(f"there is no fault {fault.kind!r} in this world")


def restart_after(world: VirtualWorld, home: Home, fault: WorldFault) -> None:
    """Start a dead process again when a fault is over; never if it lasts for ever."""
    if fault.seconds:
        world.kernel.after(fault.seconds, _restart, world, home, fault)
    else:
        home.gone = True  # its vote is lost, too


def _restart(world: VirtualWorld, home: Home, fault: WorldFault) -> None:
    if not world.closed:
        world.restart(home, memory=fault.kind != "lose-disk", clock_off_s=fault.value)


def _partition(world: VirtualWorld, who: list[Home], fault: WorldFault) -> None:
    peers = [home.peer for home in who]
    rest = [peer for peer in world.homes if peer not in peers]
    if fault.kind == "pair":
        rest = peers[1:]
        peers = peers[:1]
    number = world.network.partition(peers, rest, both=fault.kind != "one-way")
    world.changed()

    def heal() -> None:
        world.network.heal(number)
        if not world.closed:
            world.changed()

    world.kernel.after(fault.seconds, heal)


class RuntimeSchedule:
    """Lets the faults of a user's schedule happen at their phase of a step or their second, as `Injector` does.

    Args:
        world: its `watch` callback is replaced by this object's.
        faults: the schedule.
        report: called with each fault as it happens.
    """

    def __init__(
        self, world: VirtualWorld, faults: Sequence[Fault], report: Callable[[FaultInjected], None] = lambda event: None
    ) -> None:
        self._world = world
        self._report = report
        self._has_begun = False
        self.calm_at = 0.0
        """When the last fault that has happened, or is set for a second, is over."""
        self._faults = ScheduledFaults(faults, lambda: [_place(home) for home in world.homes.values()])
        self.missing = self._faults.missing
        self._triggers: dict[str, Trigger] = {}
        world.watch = self._watch

    def _watch(self, home: Home, effect: effects.Effect) -> None:
        participant = home.participant
        assert participant is not None
        trigger = self._triggers.setdefault(home.peer, Trigger(self._faults.faults, *_place(home)))
        step = step_of(effect, participant.step)
        phases = (*phases_of(effect), *((StepPhase.BEGIN,) if participant.context.plan.workers else ()))
        if participant.context.plan.workers and not self._has_begun:
            self._begin()
        for phase in phases:
            for number, _ in trigger.due(step, phase, leads=participant.is_leader):
                self._strike(home, number, step, phase)

    def _begin(self) -> None:
        """Training begins, and the seconds of the schedule count from now."""
        self._has_begun = True
        for number, fault in enumerate(self._faults.faults):
            if fault.second is not None:
                self.calm_at = max(self.calm_at, self._world.now + fault.second)
                self._world.kernel.after(fault.second, self._strike_timed, number)

    def _strike_timed(self, number: int) -> None:
        fault = self._faults.faults[number]
        for home in self._world.up():
            participant = home.participant
            if participant is None or participant.finished:
                continue
            if fault.means(*_place(home)) or (LEADER in fault.who and participant.is_leader):
                self._strike(home, number)
        if self._faults.is_pending(number) and not self._world.closed:
            self._world.kernel.after(RETRY_S, self._strike_timed, number)

    def _strike(self, home: Home, number: int, step: int | None = None, phase: StepPhase = StepPhase.BEGIN) -> None:
        struck = self._faults.strike(number, _place(home), self._world.now, leads=True)
        if struck:
            moment = "" if phase is StepPhase.BEGIN else str(phase)
            self._report(FaultInjected(str(self._faults.faults[number]), home.name, step, moment))
        for fault in struck:
            self.calm_at = max(self.calm_at, self._world.now + fault.seconds)
            self._world.say(home, fault)
            if fault.kind == "kill":
                begin(self._world, fault)  # at once: the process dies before this effect
            else:
                self._world.kernel.after(0.0, begin, self._world, fault)


def _place(home: Home) -> Place:
    return home.name, home.spec.stage.index, home.spec.replica
