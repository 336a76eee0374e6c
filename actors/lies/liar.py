"""Scheduled lies: for one step, a participant says something else than it knows.

Pure, and also used by simulated worlds. docs/internals/checking_work.md says how others notice each lie.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from actors.interface.fault_schedule import WRONG_WORK, Lie
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import Traffic
from actors.steps.consensus.leader_messages import ReadyToCommit
from actors.steps.consensus.membership_messages import Abort, StateAttestation
from actors.steps.consensus.messages import Accept, Decided
from actors.steps.consensus.schema import Message
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.shared.arrays import Chunk
from actors.steps.shared.effects import Cheat, Effect, Send
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext

CHANGED: dict[Lie, Callable[[ReadyToCommit], ReadyToCommit]] = {
    Lie.NORM: lambda told: replace(told, sum_of_squares=math.nan),
    Lie.AVERAGE: lambda told: replace(told, average_hash="0" * 32),
    Lie.PARAMETERS: lambda told: replace(told, parameter_hash="0" * 32),
    Lie.COUNTED: lambda told: replace(told, counted=(*told.counted, -1)),
    Lie.SPEED: lambda told: replace(told, tokens_per_s=math.inf),
    Lie.TRAFFIC: lambda told: replace(told, traffic=Traffic({1 << 20: 1})),
}
"""What a participant reports after averaging."""


def _invented(lie: Lie, context: StepContext) -> Message | None:
    """Return a message that no honest participant sends; None if the lie has none."""
    me = context.me
    decision = context.decision
    slot = context.paxos.slot
    match lie:
        case Lie.DECISION:
            everything = {**decision.assignments, me.peer_id: tuple(range(context.setup.stages))}
            return Decided(replace(decision, slot=slot, assignments=everything), context.proofs.newest)
        case Lie.END:
            return Abort("it says that the run is over")
        case Lie.VOUCH:
            return StateAttestation(slot, context.paxos.promised, me.peer_id, me.generation, context.step)
        case Lie.MICROBATCH:
            route = next(iter(context.plan.routes.values()), None)
            return None if route is None else MicrobatchDone(context.step_id, -1, Purpose.TRAIN, 0.0, route)
    return None


class Liar:
    """The lies of one participant."""

    def __init__(self) -> None:
        self._begun: list[Lie] = []
        """Lies of which the step is not known yet."""
        self._steps: dict[Lie, int] = {}
        """Lie -> the step in which it is told."""
        self._reported: set[Lie] = set()
        """Lies that were in a report. A participant that leads a step reports to itself, and lies in the next one."""

    def begin(self, lie: Lie) -> None:
        """Lie during the step under way."""
        self._begun.append(lie)

    def instead(self, effect: Effect, context: StepContext) -> list[Effect]:
        """Return what is carried out instead of an effect."""
        told: list[Effect] = []
        for lie in self._begun[::-1]:
            if lie is Lie.MICROBATCH and not context.plan.routes:  # it needs the step's plan
                continue
            if lie in WRONG_WORK or lie is Lie.NAN:
                if context.ready:  # else it would have no shards, or no weights that could become stale
                    self._begun.remove(lie)
                    told.append(Cheat(lie))
                continue
            self._begun.remove(lie)
            self._steps[lie] = context.step
            if (invented := _invented(lie, context)) is not None:
                told += [Send(peer, invented, ()) for peer in _others(context)]
        self._steps |= dict.fromkeys(CHANGED.keys() & self._steps.keys() - self._reported, context.step)
        lies = [lie for lie, step in self._steps.items() if step == context.step]
        if not lies or not isinstance(effect, Send):
            return [*told, effect]
        message = effect.message
        if Lie.SILENCE in lies:
            return told
        if isinstance(message, GradientSlice) and Lie.GRADIENT in lies and isinstance(effect.payload, tuple):
            return [*told, replace(effect, payload=tuple(not_a_number(one) for one in effect.payload))]
        if isinstance(message, ReadyToCommit):
            for lie in CHANGED.keys() & set(lies):
                message = CHANGED[lie](message)
                self._reported.add(lie)
        elif isinstance(message, Accept) and Lie.PROPOSAL in lies:
            message = _proposing(message, context, finished=True)
        elif isinstance(message, Accept) and Lie.BALLOT in lies and effect.to in _others(context)[::2]:
            message = _proposing(message, context, newest_checkpoint=(-1, -2))
        return [*told, replace(effect, message=message)]


def _others(context: StepContext) -> list[str]:
    return [member.peer_id for member in context.view.members if member.peer_id != context.me.peer_id]


def _proposing(message: Accept, context: StepContext, **changes: Any) -> Accept:
    """Return another proposal with the same ballot, signed."""
    decision = replace(message.decision, **changes)
    signed = context.proofs.propose(message.slot, message.ballot, decision) if message.signed is not None else None
    return replace(message, decision=decision, signed=signed)


def not_a_number(like: Chunk) -> Chunk:
    """Return a slice of the same size without a finite value. In a rounded one, bytes of all ones are that."""
    return np.full_like(like, 255 if like.dtype == np.uint8 else np.nan)
