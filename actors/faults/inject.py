"""Injects scheduled faults into one real participant: signals to its processes, cuts of its links."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from pathlib import Path

from actors.faults import signals
from actors.faults.hook import FaultHook, FaultVictim, new_liar
from actors.faults.log import FaultLog
from actors.faults.trigger import Trigger, phases_of
from actors.interface.fault_schedule import Fault, FaultKind, FaultTarget, StepPhase
from actors.interface.spec import ParticipantSpec
from actors.run_events.faults import FaultInjected
from actors.steps.shared import effects
from actors.steps.shared.step_state import StepContext

SEND_FIRST_S = 0.002
"""Delay of a fault that happens after a message is sent. With less, the message may be lost; with more, the participant
may already be in the next phase."""


class Injector(FaultHook):
    """Injects the scheduled faults into one participant.

    A fault is recorded before it happens, because a killed process cannot record it. Faults that have happened to an
    earlier process of the participant do not happen again.
    """

    def __init__(self, spec: ParticipantSpec, victim: FaultVictim) -> None:
        self._name = spec.name
        self._victim = victim
        joined_later = bool(spec.places) and all(spec.name != name for name, *_ in spec.places)
        self._place = (spec.name, -1, -1) if joined_later else (spec.name, spec.stage.index, spec.replica)
        """`stage-0/1` means a participant that the run begins with, not the first newcomer in stage 0."""
        self._trigger = Trigger(spec.faults, *self._place)
        self._log = FaultLog(Path(spec.faults_folder))
        self._timers: list[asyncio.TimerHandle] | None = None
        """The timers of the faults that are scheduled by time (`at second T`); None before training has begun."""
        self._cuts = 0
        has_lies = any(fault.what is FaultKind.LIE for fault in spec.faults)
        self._liar = new_liar() if has_lies else None

    def instead(self, effect: effects.Effect, context: StepContext) -> Sequence[effects.Effect]:
        """Return the effects that a lying participant carries out instead; without lies, the effect itself."""
        return (effect,) if self._liar is None else self._liar.instead(effect, context)

    def close(self) -> None:
        """Cancel the timers of the faults that are scheduled for a later second."""
        for timer in self._timers or ():
            timer.cancel()

    def in_step(self, step: int, *, leads: bool) -> None:
        """Inject what is due at the beginning of a step. Seconds count from the first call of any participant."""
        if self._timers is None:
            loop = asyncio.get_running_loop()
            since = time.time() - self._log.began()
            self._timers = [
                loop.call_later(max(0.0, (fault.second or 0.0) - since), self._strike, number, fault)
                for number, fault in self._trigger.timed()
            ]
        for number, fault in self._trigger.due(step, StepPhase.BEGIN, leads=leads):
            self._strike(number, fault, step)

    def before(self, effect: effects.Effect, step: int, *, leads: bool) -> None:
        """Inject what is due in the phases that begin with this effect."""
        for phase in phases_of(effect):
            for number, fault in self._trigger.due(step, phase, leads=leads):
                offers_tensor = phase in (StepPhase.SENDING, StepPhase.LENDING) and fault.part is not FaultTarget.SHARD
                if offers_tensor or phase is StepPhase.PREPARED:  # so that the phase's message is sent first
                    asyncio.get_running_loop().call_later(SEND_FIRST_S, self._strike, number, fault, step, phase)
                else:
                    self._strike(number, fault, step, phase)

    def _strike(self, number: int, fault: Fault, step: int | None = None, phase: str = "") -> None:
        """Inject a fault, unless it has happened before."""
        whom = fault.role_of(*self._place)
        if not self._log.claim(number, whom, FaultInjected(str(fault), self._name, step, phase)):
            return
        shards = self._victim.shard_processes()
        own = [os.getpid()]
        targets = {FaultTarget.SHARD: shards, FaultTarget.MESH: own, FaultTarget.PARTICIPANT: [*shards, *own]}[
            fault.part
        ]
        match fault.what:
            case FaultKind.KILL:
                signals.kill(targets)
            case FaultKind.FREEZE:
                signals.freeze(targets, fault.seconds)
            case FaultKind.SLOW:
                self._victim.slow_down(fault.factor, fault.seconds)
            case FaultKind.PARTITION | FaultKind.ONE_WAY:
                self._cut(fault)
            case FaultKind.LIE if fault.lie is not None and self._liar is not None:
                self._liar.begin(fault.lie)

    def _cut(self, fault: Fault) -> None:
        def keep(name: str, stage: int, replica: int) -> bool:
            return name == self._name or fault.means(name, stage, replica)

        self._cuts += 1
        self._victim.cut_off(keep, both=fault.what is FaultKind.PARTITION)
        asyncio.get_running_loop().call_later(fault.seconds, self._heal, self._cuts)

    def _heal(self, number: int) -> None:
        if number == self._cuts:  # otherwise a later cut has replaced this one
            self._victim.cut_off(None, both=True)


def injector_for(spec: ParticipantSpec, victim: FaultVictim) -> FaultHook | None:
    """Return the hook that injects the participant's scheduled faults; None in a run without any."""
    return Injector(spec, victim) if spec.faults else None
