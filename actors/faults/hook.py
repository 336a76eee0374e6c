"""Defines the interfaces through which scheduled faults reach a participant, whether it is real or simulated.

A run can schedule faults to test its recovery; see `interface/fault_schedule.py`. `StepDriver` calls a `FaultHook` as a
step proceeds, and the hook acts on its `FaultVictim`, the participant's runtime. A *lie* is a fault in which the
participant sends wrong results or messages. An extension implements lies.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

from actors.interface.fault_schedule import Lie
from actors.steps.shared import effects
from actors.steps.shared.step_state import StepContext
from sharding.extensions import Hook


class FaultVictim(Protocol):
    """The operations by which a fault is injected into a participant from inside its process."""

    def shard_processes(self) -> list[int]:
        """Return the process ids of its shards."""

    def slow_down(self, factor: float, seconds: float) -> None:
        """Make the jobs of the participant's shards take `factor` times as long, for `seconds`."""

    def cut_off(self, keep: Callable[[str, int, int], bool] | None, *, both: bool) -> None:
        """Cut the links to all peers whose (name, stage, replica) `keep` rejects. None restores all links."""


class FaultHook:
    """What `StepDriver` calls, so that faults can happen at a chosen moment of a step. By default, none does."""

    def before(self, effect: effects.Effect, step: int, *, leads: bool) -> None:
        """Inject the faults that are due just before the participant carries out this effect."""

    def instead(self, effect: effects.Effect, context: StepContext) -> Sequence[effects.Effect]:
        """Return what is carried out instead of an effect."""
        return (effect,)

    def in_step(self, step: int, *, leads: bool) -> None:
        """Inject the faults that are due once the participant works in this step."""

    def close(self) -> None:
        """Stop injecting faults."""


class Lies(Protocol):
    """The lies of one participant."""

    def begin(self, lie: Lie) -> None:
        """Lie during the step under way."""

    def instead(self, effect: effects.Effect, context: StepContext) -> Sequence[effects.Effect]:
        """Return what is carried out instead of an effect."""


_NEW_LIAR: Hook[Callable[[], Lies]] = Hook("actors", "fault_hooks", "new_liar")


def new_liar() -> Lies:
    """Return what tells the lies of one participant. Raises MissingExtensionError."""
    return _NEW_LIAR.require("The fault lie")()
